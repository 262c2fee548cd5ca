//! `pontoon apply` and `pontoon catalog show`: uploads a declarative catalog file and prints the changes, or prints the catalog
//! as such a file. The node validates the file and computes the diff.

use super::exit::{Code, CommandError};
use super::nouns::{Apply, CatalogVerb, Output};
use super::reply::{CommandResult, into_reply, note};
use super::table::{json, printable};
use super::{client, file_io};
use futures::stream;
use pontoon_proto::admin as pb;
use pontoon_schema::CATALOG_FILE_MAX;

/// The bytes of the file in one message: half of what nodes accept.
const PART: usize = 128 << 10;

pub(super) async fn apply(options: Apply) -> CommandResult {
    let api = &options.api;
    let name = options.file.display().to_string();
    let file = file_io::read_text(&options.file, CATALOG_FILE_MAX, "split it by tenant")
        .map_err(|error| CommandError::new(Code::Usage, format!("cannot read {name}: {error}")))?;
    let lacks_consent = options.prune && !options.yes && !options.dry_run;
    let first = pb::ApplyCatalogPart {
        file: Vec::new(),
        dry_run: options.dry_run || lacks_consent,
        prune: options.prune,
        keep_calls: options.keep_calls,
    };
    let mut client = client::connect_for_write(api).await?;
    let mut send = async || {
        let rest = file
            .as_bytes()
            .chunks(PART)
            .map(|file| pb::ApplyCatalogPart {
                file: file.to_vec(),
                ..Default::default()
            });
        let parts: Vec<_> = [first.clone()].into_iter().chain(rest).collect();
        into_reply(api, client.apply_catalog(stream::iter(parts)).await).map_err(|mut failure| {
            if failure.code == Code::Unreachable && !first.dry_run {
                failure.text += "\nPart of the file may be committed. Run the same command again to apply the rest.";
            }
            failure
        })
    };
    // The first response has the whole diff.
    let mut reply = send().await?;
    while reply.unfinished && reply.errors.is_empty() {
        note("part of the file was applied; continuing with the rest");
        let rest = send().await?;
        reply.unfinished = rest.unfinished;
        reply.errors = rest.errors;
    }
    let output = match api.output {
        Output::Json => json(&reply),
        Output::Table | Output::Wide if reply.errors.is_empty() => diff(&reply),
        Output::Table | Output::Wide => String::new(),
    };
    if !reply.errors.is_empty() {
        let outcome = if reply.changes.is_empty() {
            "nothing was changed"
        } else {
            "it was only partially applied"
        };
        let errors = reply
            .errors
            .iter()
            .map(|pb::FileError { line, key, text }| {
                let key = if key.is_empty() {
                    String::new()
                } else {
                    format!("{key}: ")
                };
                format!("\n{}", printable(&format!("{name}:{line}: {key}{text}")))
            });
        let text = format!(
            "{name} is invalid, so {outcome}:{}",
            errors.collect::<String>()
        );
        return Err(CommandError {
            output,
            ..CommandError::new(Code::Usage, text)
        });
    }
    if lacks_consent {
        let text = "nothing was changed: --prune revokes keys and deletes records permanently, so it needs --yes";
        return Err(CommandError {
            output,
            ..CommandError::new(Code::Usage, text)
        });
    }
    for change in reply
        .changes
        .iter()
        .filter(|change| change.kind == "trust" && change.action == "update")
    {
        let is_restriction = |field: &str| ["subjects", "claims", "functions"].contains(&field);
        for field in change
            .fields
            .iter()
            .filter(|one| is_restriction(&one.field) && one.after.is_empty())
        {
            note(&format!(
                "warning: the trust {} loses its `{}` restriction, so it admits more callers",
                change.name, field.field
            ));
        }
    }
    for pb::Warning { what, cure, .. } in &reply.warnings {
        note(&printable(&format!("warning: {what}: {cure}")));
    }
    if reply.unlisted > 0 {
        note(&format!(
            "{} record(s) of these tenants are not in the file; --prune --dry-run lists them",
            reply.unlisted
        ));
    }
    if options.dry_run {
        note("dry run: nothing was changed");
    }
    Ok(output)
}

fn diff(reply: &pb::ApplyCatalogReply) -> String {
    let mut lines = Vec::new();
    for change in &reply.changes {
        let sign = match change.action.as_str() {
            "create" => '+',
            "remove" => '-',
            _ => '~',
        };
        lines.push(format!("{sign} {} {}", change.kind, change.name));
        for pb::FieldChange {
            field,
            before,
            after,
        } in &change.fields
        {
            let [old, new] =
                [before, after].map(|value| if value.is_empty() { "(default)" } else { value });
            lines.push(match sign {
                '~' => format!("    {field}: {old} -> {new}"),
                _ => format!("    {field} = {before}{after}"),
            });
        }
    }
    match (reply.changes.len(), reply.more_changes) {
        (0, _) => lines.push("no changes".to_owned()),
        (_, 0) => {}
        (_, more) => lines.push(format!("and {more} more changes")),
    }
    lines.iter().map(|line| printable(line) + "\n").collect()
}

pub(super) async fn catalog(CatalogVerb::Show { tenant, api }: CatalogVerb) -> CommandResult {
    let mut client = client::connect(&api).await?;
    let request = pb::ShowCatalogRequest {
        tenant: tenant.unwrap_or_default(),
    };
    let mut parts = into_reply(&api, client.show_catalog(request).await)?;
    let mut file = Vec::new();
    while let Some(part) = parts
        .message()
        .await
        .map_err(|status| client::failure(&api, &status))?
    {
        file.extend(part.file);
    }
    let text = String::from_utf8_lossy(&file).into_owned();
    match api.output {
        Output::Table | Output::Wide => Ok(text),
        Output::Json => {
            let table = text.parse::<toml::Table>().map_err(|error| {
                CommandError::new(
                    Code::Bug,
                    format!("the node sent invalid TOML: {}", error.message()),
                )
            })?;
            Ok(json(&table))
        }
    }
}
