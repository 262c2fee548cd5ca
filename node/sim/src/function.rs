//! A test fixture: creates a tenant, a function, a version and its keys with the admin commands, and builds the headers to call
//! it.

use crate::cluster::Cluster;
use serde_json::Value;

/// A version of a function, with the keys to call it and to serve it.
#[derive(Clone, Debug)]
pub struct Function {
    /// The id of its tenant.
    pub tenant: String,
    /// The id of the function.
    pub function: String,
    /// The id of the version.
    pub version: String,
    /// The secret of the worker key.
    pub worker_key: String,
    /// The id of the worker key.
    pub worker_key_id: String,
    /// `Bearer` and the secret of the client key.
    pub bearer: String,
    /// The id of the client key.
    pub key_id: String,
}

impl Function {
    /// Creates a tenant and a function with this name. `policy` has the flags of `pontoon version create`.
    pub async fn create(cluster: &Cluster, name: &str, policy: &[&str]) -> Function {
        let tenant = text(&cluster.admin(&["tenant", "create", name]).await["id"]);
        let function = cluster
            .admin(&["function", "create", name, "--tenant", &tenant])
            .await;
        let key = [
            "key",
            "create",
            "--tenant",
            &tenant,
            "--kind",
            "client",
            "--subject",
            "tester",
            "--manage",
        ];
        let key = cluster.admin(&key).await;
        let without_version = Function {
            tenant,
            function: text(&function["id"]),
            version: String::new(),
            worker_key: String::new(),
            worker_key_id: String::new(),
            bearer: format!("Bearer {}", text(&key["secret"])),
            key_id: text(&key["key"]["id"]),
        };
        without_version.add_version(cluster, policy).await
    }

    /// Creates another version with its own worker key.
    pub async fn add_version(&self, cluster: &Cluster, policy: &[&str]) -> Function {
        // The tests' limits are for NVCF's times, which are shorter than the defaults.
        let lacks = |flags: &[&str]| {
            !policy
                .iter()
                .any(|word| flags.iter().any(|flag| word.starts_with(flag)))
        };
        let mut policy = policy.to_vec();
        policy.extend(lacks(&["--grace"]).then_some("--grace=9s"));
        policy.extend(lacks(&["--wait", "--queue", "--api"]).then_some("--wait=30s"));
        let create = [
            &[
                "version",
                "create",
                "--from",
                "none",
                "--function",
                &self.function,
            ],
            &policy[..],
        ]
        .concat();
        let version = text(&cluster.admin(&create).await["id"]);
        let key = [
            "key",
            "create",
            "--tenant",
            &self.tenant,
            "--kind",
            "worker",
            "--version",
            &version,
        ];
        let key = cluster.admin(&key).await;
        Function {
            worker_key: text(&key["secret"]),
            worker_key_id: text(&key["key"]["id"]),
            version,
            ..self.clone()
        }
    }

    /// The same version, called with a new client key for this subject.
    pub async fn for_user(&self, cluster: &Cluster, subject: &str) -> Function {
        let key = cluster
            .admin(&[
                "key",
                "create",
                "--kind",
                "client",
                "--tenant",
                &self.tenant,
                "--subject",
                subject,
            ])
            .await;
        Function {
            bearer: format!("Bearer {}", text(&key["secret"])),
            key_id: text(&key["key"]["id"]),
            ..self.clone()
        }
    }

    /// The headers of a call to this version, followed by `more`.
    pub fn headers<'a>(&'a self, more: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
        let own = [
            ("authorization", self.bearer.as_str()),
            ("function-id", self.function.as_str()),
            ("function-version-id", self.version.as_str()),
        ];
        [&own, more].concat()
    }
}

fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}
