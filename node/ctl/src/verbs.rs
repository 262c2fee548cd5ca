//! Dispatches each `pontoon <noun> <verb>` command, and implements those for groups, tenants, keys, functions and versions.
//! Each sends requests to the admin API and formats the response.

use super::client;
use super::exit::{Code, CommandError};
use super::nouns::{
    ApiArgs, FunctionVerb, GroupVerb, KeyKind, KeyVerb, ListArgs, Noun, Output, TenantVerb,
    VersionVerb,
};
use super::pages;
use super::public_routes;
use super::reply::{CommandResult, FUNCTION, TENANT, into_reply, not_found, note, note_dry_run};
use super::table::{json, list, list_short, printable, show};
use super::version_flags::columns;
use super::{
    context, debug, ensure, entities, limits, members, names, routes, sessions, trust, unchanged,
    watch, workers,
};
use pontoon_net::{clock, random};
use pontoon_proto::admin as pb;
use pontoon_proto::key::{self, KeyClass};

const VERSION_SHORT: &[&str] = &[
    "id",
    "function_id",
    "state",
    "policy.slots",
    "weight",
    "function",
    "name",
];

const FUNCTION_SHORT: &[&str] = &["id", "tenant_id", "name", "aliases"];

const GROUP_SHORT: &[&str] = &[
    "name",
    "number",
    "generation",
    "leader",
    "connected",
    "voters",
    "failure_tolerance",
];

const GROUP: &[&str] = &[
    "name",
    "number",
    "generation",
    "leader",
    "connected",
    "voters",
    "learners",
    "failure_tolerance",
    "pace",
    "term",
    "committed",
    "applied",
];
/// The columns of a list that fits a terminal.
const KEY_SHORT: &[&str] = &[
    "id",
    "kind",
    "tenant",
    "subject",
    "used_unix",
    "revoked",
    "expires_unix",
];
const KEY: &[&str] = &[
    "id",
    "kind",
    "subject",
    "tenant",
    "tenant_id",
    "function_ids",
    "version_id",
    "created_unix",
    "used_unix",
    "created_by",
    "expires_unix",
    "revoked",
    "may_mint",
    "user_header",
    "public",
    "allow",
    "manage",
];

/// Runs a command; returns the text for stdout. A list that is watched is printed here.
pub async fn run(noun: Noun) -> CommandResult {
    let Some((every, output)) = noun
        .list()
        .and_then(|list| Some((list.watch?, list.api.output)))
    else {
        return once(noun).await;
    };
    watch::repeat(every, output, async || once(noun.clone()).await).await
}

async fn once(noun: Noun) -> CommandResult {
    match noun {
        Noun::Status(args) => super::status::run(&args.api).await,
        Noun::Usage(args) => super::usage::run(args).await,
        Noun::Calls(args) => super::calls::run(args).await,
        Noun::Context(verb) => context::run(verb),
        Noun::Debug(verb) => debug::run(verb).await,
        Noun::Cluster(verb) => members::cluster(verb).await,
        Noun::Region(verb) => members::region(verb).await,
        Noun::Audit(verb) => members::audit(verb).await,
        Noun::Group(verb) => group(verb).await,
        Noun::Worker(verb) => workers::run(verb).await,
        Noun::Session(verb) => sessions::run(verb).await,
        Noun::Tenant(verb) => tenant(verb).await,
        Noun::Key(verb) => key(verb).await,
        Noun::Function(verb) => function(verb).await,
        Noun::Version(verb) => version(verb).await,
        Noun::Publish(publish) => super::publish::run(publish).await,
        Noun::Backup(options) => super::init::backup(options).await,
        Noun::Apply(options) => super::apply::apply(options).await,
        Noun::Catalog(verb) => super::apply::catalog(verb).await,
        Noun::Link(link) => super::links::link(link).await,
    }
}

async fn group(verb: GroupVerb) -> CommandResult {
    match verb {
        GroupVerb::List(ListArgs { api, .. }) => Ok(list_short(
            api.output,
            &groups(&api, false).await?,
            GROUP_SHORT,
            GROUP,
        )),
        GroupVerb::Hash(ListArgs { api, .. }) => Ok(list(
            api.output,
            &groups(&api, true).await?,
            &["name", "generation", "applied", "state_hash"],
        )),
        GroupVerb::Show { name, api } => {
            let groups = groups(&api, true).await?;
            let found = groups.iter().find(|group| group.name == name);
            let names = groups.iter().map(|group| group.name.as_str());
            let found = found.ok_or_else(|| not_found("group", &name, names))?;
            let fields = [GROUP, &["last_log", "snapshot", "failed", "state_hash"]].concat();
            Ok(show(api.output, found, &fields))
        }
        GroupVerb::TransferLeader {
            name,
            to,
            dry_run,
            api,
        } => {
            let what = format!("transfer to {to} the leadership of {name}");
            let request = pb::TransferLeaderRequest {
                group: name,
                to,
                dry_run,
            };
            let mut client = client::connect_for_write(&api).await?;
            let group = into_reply(&api, client.transfer_leader(request).await)?;
            note_dry_run(dry_run, &what);
            Ok(show(api.output, &group, GROUP))
        }
    }
}

async fn groups(api: &ApiArgs, with_hash: bool) -> Result<Vec<pb::Group>, CommandError> {
    let mut client = client::connect(api).await?;
    let request = pb::ListGroupsRequest { with_hash };
    Ok(into_reply(api, client.list_groups(request).await)?.groups)
}

async fn tenant(verb: TenantVerb) -> CommandResult {
    match verb {
        TenantVerb::Create {
            name,
            if_not_exists: true,
            api,
            ..
        } => {
            let mut client = client::connect_for_write(&api).await?;
            let tenant = ensure::tenant(&api, &mut client, &name).await?;
            Ok(show(api.output, &tenant, TENANT))
        }
        TenantVerb::Create { name, id, api, .. } => {
            let request = pb::CreateTenantRequest {
                name,
                id: id.unwrap_or_default(),
            };
            let mut client = client::connect_for_write(&api).await?;
            let tenant = into_reply(&api, client.create_tenant(request).await)?;
            Ok(show(api.output, &tenant, TENANT))
        }
        TenantVerb::List(args) => {
            let api = args.api;
            let mut client = client::connect(&api).await?;
            let reply = into_reply(
                &api,
                pages::tenants(&mut client, pb::ListTenantsRequest::default()).await,
            )?;
            Ok(list(api.output, &reply, TENANT))
        }
        TenantVerb::Limit {
            name,
            limit,
            users,
            dry_run,
            api,
        } => limits::tenant(name, limit, users, dry_run, api).await,
        TenantVerb::Suspend(of) => entities::suspend(of, true).await,
        TenantVerb::Resume(of) => entities::suspend(of, false).await,
        TenantVerb::Rename(of) => entities::rename_tenant(of).await,
        TenantVerb::Delete(of) => entities::delete_tenant(of).await,
        TenantVerb::Trust(new) => trust::trust(new).await,
        TenantVerb::Distrust(of) => trust::distrust(of).await,
        TenantVerb::Trusts(list) => trust::all(list.api).await,
    }
}

/// Describes a new key.
fn created_key(output: Output, reply: &pb::CreateKeyReply, is_public: bool) -> CommandResult {
    let fields = [
        "key.id",
        "key.kind",
        "key.subject",
        "key.expires_unix",
        "secret",
    ];
    let table = if is_public {
        public_routes::note_consequences(&reply.public_routes);
        let routes = reply
            .public_routes
            .iter()
            .map(|route| public_routes::request(route) + "\n");
        format!(
            "{}\n{}",
            show(output, reply, &fields[..fields.len() - 1]),
            String::from_iter(routes)
        )
    } else {
        note("save the secret: it can't be shown again");
        show(output, reply, &fields)
    };
    Ok(if output == Output::Json {
        json(reply)
    } else {
        table
    })
}

async fn key(verb: KeyVerb) -> CommandResult {
    match verb {
        KeyVerb::Create {
            kind,
            tenant,
            subject,
            function,
            version,
            expires_in,
            one_session,
            may_mint,
            user_header,
            manage,
            allow,
            public,
            api,
        } => {
            let kind = match kind {
                KeyKind::Client => "client",
                KeyKind::Worker => "worker",
                KeyKind::Viewer => "viewer",
                KeyKind::Operator => "operator",
                KeyKind::Admin => "admin",
            };
            if manage && kind != "client" {
                return Err(CommandError::new(
                    Code::Usage,
                    "only client keys call model servers: omit --manage",
                ));
            }
            let mut client = client::connect_for_patch(&api).await?;
            let tenant = match tenant {
                None if matches!(kind, "client" | "worker") => {
                    names::only_tenant(&api, &mut client).await?
                }
                tenant => names::tenant(&api, &mut client, tenant.unwrap_or_default()).await?,
            };
            let mut function_ids = Vec::with_capacity(function.len());
            for name in function {
                function_ids.push(names::function_of(&api, &mut client, &tenant, name).await?);
            }
            let request = pb::CreateKeyRequest {
                kind: kind.into(),
                tenant_id: tenant,
                subject,
                function_ids,
                version_id: version.unwrap_or_default(),
                // Add a second, because the clock is rounded down and the key must live at least as long as requested.
                expires_unix: expires_in.map_or(0, |span| {
                    clock::unix_seconds().saturating_add(span.as_secs().saturating_add(1))
                }),
                one_session,
                may_mint,
                user_header: user_header.unwrap_or_default(),
                allow,
                no_manage: manage.then_some(false),
                public,
            };
            let reply = into_reply(&api, client.create_key(request).await)?;
            created_key(api.output, &reply, public)
        }
        KeyVerb::Generate { kind, output } => Ok(generate_key(kind, output)),
        KeyVerb::List(args) => {
            let api = args.api;
            let mut client = client::connect(&api).await?;
            let reply = into_reply(
                &api,
                pages::keys(&mut client, pb::ListKeysRequest::default()).await,
            )?;
            let public = reply.iter().any(|key| key.public).then_some("public");
            let short = Vec::from_iter(KEY_SHORT.iter().copied().chain(public));
            Ok(list_short(api.output, &reply, &short, KEY))
        }
        KeyVerb::Revoke {
            id,
            force,
            keep_calls,
            dry_run,
            api,
        } => {
            let mut client = client::connect_for_write(&api).await?;
            let id = names::revoked_key(&api, &mut client, id).await?;
            let unchanged = unchanged::revoke(&mut client, &id, keep_calls).await;
            let request = pb::RevokeKeyRequest {
                id,
                dry_run,
                keep_last_admin: !force,
                keep_calls,
                ..Default::default()
            };
            let key = into_reply(&api, client.revoke_key(request).await)?;
            unchanged.inspect(|text| note(text));
            note_dry_run(dry_run, "revoke this key");
            if key.kind == "client" && !dry_run {
                let rest = if !keep_calls {
                    "its calls in flight are aborted, and its sessions stay"
                } else {
                    "its sessions and calls in flight continue"
                };
                note(&format!(
                    "{rest}: end them with `pontoon session end --key {}`",
                    key.id
                ));
            }
            Ok(show(api.output, &key, KEY))
        }
    }
}

fn generate_key(kind: KeyKind, output: Output) -> String {
    let class = match kind {
        KeyKind::Client => KeyClass::Client,
        KeyKind::Worker => KeyClass::Worker,
        KeyKind::Viewer | KeyKind::Operator | KeyKind::Admin => KeyClass::Admin,
    };
    let secret = key::mint(class, random::bytes());
    let generated = serde_json::json!({ "secret": secret.expose(), "sha256": hex::encode(key::hash(secret.expose())) });
    show(output, &generated, &["secret", "sha256"])
}

async fn function(verb: FunctionVerb) -> CommandResult {
    match verb {
        FunctionVerb::Create {
            name,
            tenant,
            if_not_exists,
            id,
            api,
        } => {
            let mut client = client::connect_for_write(&api).await?;
            let tenant_id = names::tenant(&api, &mut client, tenant).await?;
            if if_not_exists {
                let function = ensure::function(&api, &mut client, &tenant_id, &name).await?;
                return Ok(show(api.output, &function, FUNCTION));
            }
            let before = ensure::functions_named(&api, &mut client, &tenant_id, &name).await?;
            let request = pb::CreateFunctionRequest {
                tenant_id,
                name,
                id: id.unwrap_or_default(),
            };
            let function = into_reply(&api, client.create_function(request).await)?;
            if let Some(other) = before.iter().find(|other| other.id != function.id) {
                note(&format!(
                    "warning: function {} has this name too, so commands and calls now need ids. Rename or delete one of them, \
                     and use --if-not-exists in scripts",
                    other.id
                ));
            }
            Ok(show(api.output, &function, FUNCTION))
        }
        FunctionVerb::Weigh {
            id,
            weights,
            none: _,
            dry_run,
            api,
        } => routes::weigh(id, weights, dry_run, api).await,
        FunctionVerb::Alias {
            id,
            alias,
            remove,
            dry_run,
            api,
        } => routes::alias(id, alias, !remove, dry_run, api).await,
        FunctionVerb::Share(share) => routes::share(share, true).await,
        FunctionVerb::Unshare(share) => routes::share(share, false).await,
        FunctionVerb::Rename(of) => entities::rename_function(of).await,
        FunctionVerb::Delete(of) => entities::delete_function(of).await,
        FunctionVerb::List { tenant, list: args } => {
            let api = args.api;
            let mut client = client::connect(&api).await?;
            let tenant = tenant.unwrap_or_default();
            let request = pb::ListFunctionsRequest {
                tenant_id: names::tenant(&api, &mut client, tenant).await?,
                ..Default::default()
            };
            let reply = into_reply(&api, pages::functions(&mut client, request).await)?;
            Ok(list_short(api.output, &reply, FUNCTION_SHORT, FUNCTION))
        }
    }
}

async fn version(verb: VersionVerb) -> CommandResult {
    match verb {
        VersionVerb::Create {
            function,
            name,
            id,
            from,
            policy,
            api,
        } => {
            let mut client = client::connect_for_patch(&api).await?;
            let request = pb::CreateVersionRequest {
                function_id: names::function(&api, &mut client, function).await?,
                id: id.unwrap_or_default(),
                name: name.unwrap_or_default(),
                policy: Some(policy.0),
                from_newest: from.is_none(),
                from: from
                    .clone()
                    .filter(|from| from != "none")
                    .unwrap_or_default(),
            };
            let version = into_reply(&api, client.create_version(request).await)?;
            if from.is_none() && !version.copied_from.is_empty() {
                let source = printable(&version.copied_from);
                note(&format!(
                    "copying the settings of version {source}; --from none starts from the defaults"
                ));
            }
            Ok(show(api.output, &version, &columns()))
        }
        VersionVerb::List {
            function,
            list: args,
        } => {
            let api = args.api;
            let mut client = client::connect(&api).await?;
            let function = function.unwrap_or_default();
            let request = pb::ListVersionsRequest {
                function_id: names::function(&api, &mut client, function).await?,
                ..Default::default()
            };
            let reply = into_reply(&api, pages::versions(&mut client, request).await)?;
            Ok(list_short(api.output, &reply, VERSION_SHORT, &columns()))
        }
        VersionVerb::Set(options) => super::policy::set(options).await,
        VersionVerb::ForgetModel {
            id,
            model,
            dry_run,
            api,
        } => super::policy::forget_model(pb::ForgetModelRequest { id, model, dry_run }, api).await,
        VersionVerb::Delete { id, dry_run, api } => {
            entities::delete_version(id, dry_run, api).await
        }
    }
}
