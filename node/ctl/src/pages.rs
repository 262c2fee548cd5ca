//! Fetches all pages of the admin API's lists, such as tenants, keys and sessions.

use super::client::Client;
use pontoon_proto::admin as pb;
use tonic::{Response, Status};

/// The number of records in one request.
const PAGE_SIZE: u32 = 2_000;

macro_rules! paged {
    ($($records:ident: $method:ident($request:ident) -> $record:ident;)*) => {$(
        pub(super) async fn $records(client: &mut Client, mut request: pb::$request) -> Result<Response<Vec<pb::$record>>, Status> {
            let mut records = Vec::new();
            request.page_size = PAGE_SIZE;
            loop {
                let page = client.$method(request.clone()).await?.into_inner();
                records.extend(page.$records);
                if page.next_page_token.is_empty() {
                    return Ok(Response::new(records));
                }
                request.page_token = page.next_page_token;
            }
        }
    )*};
}

paged! {
    tenants: list_tenants(ListTenantsRequest) -> Tenant;
    trusts: list_trusts(ListTrustsRequest) -> Trust;
    keys: list_keys(ListKeysRequest) -> Key;
    functions: list_functions(ListFunctionsRequest) -> Function;
    versions: list_versions(ListVersionsRequest) -> Version;
    workers: list_workers(ListWorkersRequest) -> Worker;
}

/// Up to `request.limit` sessions.
pub(super) async fn sessions(
    client: &mut Client,
    mut request: pb::ListSessionsRequest,
) -> Result<Response<pb::ListSessionsReply>, Status> {
    let mut all = pb::ListSessionsReply::default();
    loop {
        let page = client.list_sessions(request.clone()).await?.into_inner();
        request.limit = request.limit.saturating_sub(page.sessions.len() as u32);
        all.sessions.extend(page.sessions);
        all.truncated = page.truncated;
        if page.next_page_token.is_empty() || request.limit == 0 {
            return Ok(Response::new(all));
        }
        request.page_token = page.next_page_token;
    }
}
