//! Tenants and functions by their names, where the admin API takes ids.

use super::client::Client;
use super::exit::{Code, Failure};
use super::nouns::ApiArgs;
use super::pages;
use super::reply::{into_reply, not_found};
use pontoon_proto::admin as pb;
use pontoon_proto::id::FunctionId;

/// The id of a tenant, from its id or name. An empty text stays empty.
pub(super) async fn tenant(
    api: &ApiArgs,
    client: &mut Client,
    text: String,
) -> Result<String, Failure> {
    if is_id(&text) {
        return Ok(text);
    }
    let reply = into_reply(
        api,
        pages::tenants(client, pb::ListTenantsRequest::default()).await,
    )?;
    let all = reply.into_iter().map(|one| (one.name, one.id));
    the_one("tenant", &text, all.collect())
}

/// The id of a function, from its id or its name, where only one has it. An empty text stays empty.
pub(super) async fn function(
    api: &ApiArgs,
    client: &mut Client,
    text: String,
) -> Result<String, Failure> {
    if is_id(&text) {
        return Ok(text);
    }
    let request = pb::ListFunctionsRequest::default();
    let reply = into_reply(api, pages::functions(client, request).await)?;
    let all = reply.into_iter().map(|one| (one.name, one.id));
    the_one("function", &text, all.collect())
}

fn is_id(text: &str) -> bool {
    text.is_empty() || text.parse::<FunctionId>().is_ok()
}

/// The id of the only one with this name.
fn the_one(what: &str, name: &str, all: Vec<(String, String)>) -> Result<String, Failure> {
    let with_name = all.iter().filter(|(other, _)| other == name);
    let ids: Vec<&str> = with_name.map(|(_, id)| id.as_str()).collect();
    match ids[..] {
        [only] => Ok(only.to_owned()),
        [] => Err(not_found(
            what,
            name,
            all.iter().map(|(name, _)| name.as_str()),
        )),
        _ => Err(Failure::new(
            Code::Usage,
            format!(
                "several {what}s have the name {name:?}; give the id of one: {}",
                ids.join(", ")
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stands_for_an_id_where_only_one_has_it() {
        let all = || {
            [("a", "1"), ("b", "2"), ("b", "3")].map(|(name, id)| (name.to_owned(), id.to_owned()))
        };
        let find = |name| the_one("function", name, all().into());
        assert_eq!(find("a").unwrap(), "1");
        assert!(
            find("b")
                .unwrap_err()
                .text
                .ends_with("give the id of one: 2, 3")
        );
        assert!(
            find("c")
                .unwrap_err()
                .text
                .contains("there is no function \"c\"")
        );
    }
}
