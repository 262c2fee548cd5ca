//! `pontoon backup`: saves a node's configuration and the catalog to one file. Also reads that file for a restore (O-BAK-1).
//!
//! The file is JSON: a warning, the format, one node's configuration and files, an export of the catalog, the ACME records, and a checksum. Admin keys
//! are in the export, as hashes, so they work again after a restore.

use super::named_file::NamedFile;
use super::source::Source;
use super::usage;
use crate::exit::{Code, CommandError};
use crate::nouns::Backup;
use crate::reply::{CommandResult, note};
use crate::table::show;
use crate::target::Target;
use crate::{client, export, file_io};
use pontoon_net::text;
use pontoon_proto::{admin as pb, key};
use pontoon_schema::EXPORT_MAX;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// Format 1 lacks the ACME records.
const FORMAT: u32 = 2;

const WARNING: &str = "This file holds secrets: whoever reads it can impersonate the cluster. Restore it with `pontoon init --restore FILE`.";

/// The maximum size of the file. Escaping at most doubles an export.
const FILE_MAX: usize = 2 * EXPORT_MAX;

#[derive(Deserialize, Serialize)]
struct File {
    warning: String,
    pontoon_backup: u32,
    #[serde(flatten)]
    contents: Contents,
    /// The SHA-256 of the contents as compact JSON.
    sha256: String,
}

/// The node's files and the catalog export that a restore needs.
#[derive(Deserialize, Serialize)]
pub(super) struct Contents {
    pub(super) node: Source,
    pub(super) export: String,
    /// The ACME accounts and certificates, as the node has encoded them.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) certificates: String,
}

#[derive(Serialize)]
struct Saved {
    file: PathBuf,
    #[serde(flatten)]
    summary: pb::CatalogSummary,
}

impl Contents {
    fn checksum(&self) -> String {
        hex::encode(key::hash(&serde_json::to_string(self).unwrap_or_default()))
    }

    /// Reads and checks a backup.
    pub(super) fn read(path: &Path) -> Result<Self, CommandError> {
        #[derive(Deserialize)]
        struct Header {
            pontoon_backup: u32,
        }
        let name = path.display();
        let bytes = file_io::read(path, FILE_MAX, "check that it is a backup")
            .map_err(|error| usage(format!("cannot read {name}: {error}")))?;
        // The checksum detects damage, and a truncated file may end within a character.
        let json = text::decode(&bytes).unwrap_or_else(text::Damaged::into_text);
        // serde's messages may quote the file.
        let invalid = |error: serde_json::Error| {
            usage(if error.is_eof() {
                format!("{name} is truncated: copy it again, or use an earlier backup")
            } else {
                format!(
                    "{name} is not a file of `pontoon backup`, or is damaged; for an export, use `pontoon cluster import`"
                )
            })
        };
        let Header {
            pontoon_backup: format,
        } = serde_json::from_str(&json).map_err(invalid)?;
        if format > FORMAT {
            return Err(usage(format!(
                "{name} has format {format}, and this release reads formats up to {FORMAT}: upgrade it"
            )));
        }
        let file: File = serde_json::from_str(&json).map_err(invalid)?;
        if file.sha256 != file.contents.checksum() {
            return Err(usage(format!(
                "{name} was modified or is damaged: copy it again, or use an earlier backup"
            )));
        }
        Ok(file.contents)
    }
}

/// Runs `pontoon backup`.
pub(crate) async fn run(options: Backup) -> CommandResult {
    let path = &options.file;
    let target = Target::of(&options.api)?;
    let of_context = || {
        let parent = target
            .local_config()
            .or(target.ca_file.as_deref())?
            .parent()?;
        Some(
            if parent.ends_with("ca") && !parent.join("node.toml").exists() {
                parent.parent()?
            } else {
                parent
            }
            .to_owned(),
        )
    };
    let directory = options.dir.clone().or_else(of_context).ok_or_else(|| {
        usage("--dir is missing: give the directory that `pontoon init` has written. Without TLS, use `pontoon cluster export`".to_owned())
    })?;
    let mut node = Source::read(&directory)?;
    if target.local_config().is_none() {
        node.keep_admin_token(&client::token(&target)?);
    }
    let is_this_cluster = |ca: &str| {
        // An editor may have changed the line ends of either copy.
        let [ours, theirs] =
            [node.file(NamedFile::Ca), ca].map(|pem| String::from_iter(pem.split_whitespace()));
        theirs.contains(&ours) || ours.contains(&theirs)
    };
    if target
        .ca_file
        .as_deref()
        .and_then(|file| text::read(file).ok())
        .is_some_and(|ca| !is_this_cluster(&ca))
    {
        return Err(usage(format!(
            "{} belongs to another cluster than the endpoint: correct --dir or --context",
            directory.display()
        )));
    }
    let is_earlier_backup = || {
        Contents::read(path).is_ok_and(|earlier| is_this_cluster(earlier.node.file(NamedFile::Ca)))
    };
    if !options.force && !file_io::is_stream(path) && path.exists() && !is_earlier_backup() {
        return Err(usage(format!(
            "{} exists, and is no backup of this cluster: choose another name, or overwrite it with --force",
            path.display()
        )));
    }
    let request = pb::ExportCatalogRequest {
        stale: options.stale,
        with_certificates: true,
    };
    let (fetched, summary) = export::fetch(&options.api, request).await?;
    let text = |bytes| {
        String::from_utf8(bytes)
            .map_err(|_| CommandError::new(Code::Bug, "the node's export is not UTF-8"))
    };
    let has_ca_key = node.has(NamedFile::CaKey);
    let contents = Contents {
        node,
        export: text(fetched.file)?,
        certificates: text(fetched.certificates)?,
    };
    let file = File {
        warning: WARNING.to_owned(),
        pontoon_backup: FORMAT,
        sha256: contents.checksum(),
        contents,
    };
    file_io::put(path, crate::table::json(&file).as_bytes(), 0o600).map_err(|error| {
        CommandError::new(
            Code::Other,
            format!("cannot write {}: {error}", path.display()),
        )
    })?;
    note("the backup holds secrets: keep it private, and on another machine");
    if !has_ca_key {
        note(
            "it lacks the CA's key, which a restore needs for a new address or an expired certificate",
        );
    }
    if file_io::is_stream(path) {
        return Ok(String::new());
    }
    let saved = Saved {
        file: path.clone(),
        summary,
    };
    Ok(show(
        options.api.output,
        &saved,
        &[
            "file",
            "time",
            "stale",
            "tenants",
            "functions",
            "versions",
            "keys",
        ],
    ))
}
