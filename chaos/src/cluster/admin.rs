//! A client for a node's admin API, and helpers that create tenants, functions, versions and keys with it.

use crate::error::Error;
use pontoon_proto::admin as pb;
use pontoon_proto::admin::admin_client::AdminClient;
use std::time::Duration;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;

/// Timeout of one request: hashing a full directory takes seconds.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

/// Size limit of a response: a full directory is listed in one message.
const MESSAGE_MAX: usize = 64 << 20;

/// A client that sends the admin token with every request.
pub(crate) type Admin = AdminClient;

/// The admin token.
#[derive(Clone, Debug)]
pub(crate) struct Token(MetadataValue<Ascii>);

impl Token {
    pub(crate) fn new(token: &str) -> Result<Self, Error> {
        let value = format!("Bearer {token}").parse();
        let value = value.map_err(|error| Error(format!("the admin token: {error}")))?;
        Ok(Self(value))
    }
}

/// Creates a client for the node at the other end of this channel.
pub(crate) fn client(channel: Channel, token: &Token) -> Admin {
    AdminClient::new(channel)
        .authorization(token.0.clone())
        .max_decoding_message_size(MESSAGE_MAX)
}

/// Adds the deadline to a request.
pub(crate) fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(ANSWER_WITHIN);
    request
}

/// Creates a tenant, and returns its id.
pub(super) async fn create_tenant(admin: &mut Admin, name: &str) -> Result<String, Error> {
    let request = timed(pb::CreateTenantRequest {
        name: name.to_owned(),
        id: String::new(),
    });
    Ok(admin.create_tenant(request).await?.into_inner().id)
}

/// Creates a function of a tenant, and returns its id.
pub(super) async fn create_function(
    admin: &mut Admin,
    tenant_id: &str,
    name: &str,
) -> Result<String, Error> {
    let request = timed(pb::CreateFunctionRequest {
        tenant_id: tenant_id.to_owned(),
        name: name.to_owned(),
        id: String::new(),
    });
    Ok(admin.create_function(request).await?.into_inner().id)
}

/// Creates a version of a function with NVCF's behaviour and times, and returns its id.
pub(super) async fn create_version(
    admin: &mut Admin,
    function_id: &str,
    policy: pb::VersionPolicy,
) -> Result<String, Error> {
    let has_sessions = !policy.stateless();
    let policy = pb::VersionPolicy {
        grace_ms: Some(9_000),
        wait_ms: Some(30_000),
        pin: if has_sessions { "connection" } else { "" }.to_owned(),
        private: Some(false),
        ..policy
    };
    let request = timed(pb::CreateVersionRequest {
        function_id: function_id.to_owned(),
        policy: Some(policy),
        ..Default::default()
    });
    Ok(admin.create_version(request).await?.into_inner().id)
}

/// Creates a client key of a tenant, and returns the secret.
pub(super) async fn create_client_key(admin: &mut Admin, tenant_id: &str) -> Result<String, Error> {
    create_key(admin, "client", tenant_id, "").await
}

/// Creates a key for the workers of a version, and returns the secret.
pub(super) async fn create_worker_key(
    admin: &mut Admin,
    tenant_id: &str,
    version_id: &str,
) -> Result<String, Error> {
    create_key(admin, "worker", tenant_id, version_id).await
}

async fn create_key(
    admin: &mut Admin,
    kind: &str,
    tenant_id: &str,
    version_id: &str,
) -> Result<String, Error> {
    let request = timed(pb::CreateKeyRequest {
        kind: kind.to_owned(),
        tenant_id: tenant_id.to_owned(),
        subject: "chaos".to_owned(),
        no_manage: Some(false),
        version_id: version_id.to_owned(),
        ..Default::default()
    });
    Ok(admin.create_key(request).await?.into_inner().secret)
}
