//! Converts the ACME accounts and certificates to their JSON form in a backup, and that to commands (O-BAK-1).

use pontoon_net::clock;
use pontoon_net::tls::public::Certified;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::acme::{Acme, Issued, Private, Step};
use pontoon_raft::catalog::command::Command;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Deserialize, Serialize)]
struct Saved {
    /// The credentials, by the URL of the CA's directory.
    accounts: BTreeMap<String, String>,
    certificates: Vec<Certificate>,
}

#[derive(Deserialize, Serialize)]
struct Certificate {
    host: String,
    function: Option<String>,
    directory: String,
    chain: String,
    key: String,
}

/// Empty if there is nothing to save.
pub fn write(acme: &Acme) -> Vec<u8> {
    let certificates = acme.hosts.iter().filter_map(|(name, host)| {
        let issued = host.issued.clone()?;
        Some(Certificate {
            host: name.clone(),
            function: host.function.map(|id| id.to_string()),
            directory: issued.directory,
            chain: issued.chain,
            key: issued.key.0,
        })
    });
    let accounts = acme.accounts.iter();
    let saved = Saved {
        accounts: accounts
            .map(|(url, account)| (url.clone(), account.0.clone()))
            .collect(),
        certificates: certificates.collect(),
    };
    if saved.accounts.is_empty() && saved.certificates.is_empty() {
        return Vec::new();
    }
    serde_json::to_vec(&saved).unwrap_or_default()
}

/// The commands that add the accounts and the valid certificates that a catalog lacks. `None` if the text is malformed.
pub fn commands(text: &[u8], catalog: &Catalog) -> Option<Vec<Command>> {
    let saved: Saved = serde_json::from_slice(text).ok()?;
    let mut commands = Vec::new();
    for (directory, credentials) in saved.accounts {
        if !catalog.acme().accounts.contains_key(&directory) {
            let host = directory.clone();
            let credentials = Private(credentials);
            let step = Step::Account {
                directory,
                credentials,
            };
            commands.push(Command::Acme { host, step });
        }
    }
    for one in saved.certificates {
        let (_, validity) = Certified::parse(&one.chain, &one.key).ok()?;
        let function = one.function.map(|id| id.parse()).transpose().ok()?;
        let is_present = catalog
            .acme()
            .hosts
            .get(&one.host)
            .is_some_and(|host| host.issued.is_some());
        if validity.end > clock::unix_seconds() && !is_present {
            let issued = Issued {
                directory: one.directory,
                chain: one.chain,
                key: Private(one.key),
                not_before: validity.start,
                not_after: validity.end,
            };
            commands.push(Command::Acme {
                host: one.host,
                step: Step::Restore(function, issued),
            });
        }
    }
    Some(commands)
}
