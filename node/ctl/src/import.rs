//! `pontoon cluster import`: adds the records of an export to a cluster.

use super::exit::{Code, CommandError};
use super::nouns::{ApiArgs, Import, Output};
use super::reply::{CommandResult, into_reply, note, note_dry_run};
use super::table::{json, printable, show};
use super::{client, file_io};
use futures::stream;
use pontoon_proto::admin as pb;
use pontoon_schema::EXPORT_MAX;

/// Bytes of the file in one message: half of what nodes accept.
const PART: usize = 128 << 10;

const IMPORTED: &[&str] = &[
    "added.tenants",
    "added.functions",
    "added.versions",
    "added.keys",
    "revoked",
];

pub(super) async fn run(what: Import) -> CommandResult {
    let file =
        file_io::read(&what.file, EXPORT_MAX, "check that it is an export").map_err(|error| {
            let text = format!("cannot read {}: {error}", what.file.display());
            CommandError::new(Code::Usage, text)
        })?;
    let regions = what.region.iter().map(|(old, new)| pb::RegionName {
        in_file: old.clone(),
        here: new.clone(),
    });
    let options = pb::ImportCatalogPart {
        dry_run: what.dry_run,
        regions: regions.collect(),
        ..Default::default()
    };
    let reply = send(&what.api, &file, &[], &options).await?;
    note_dry_run(what.dry_run, "import these records");
    Ok(show(what.api.output, &reply, IMPORTED))
}

/// Imports a file, and a backup's certificates. `options` is the first message.
pub(super) async fn send(
    api: &ApiArgs,
    file: &[u8],
    certificates: &[u8],
    options: &pb::ImportCatalogPart,
) -> Result<pb::ImportCatalogReply, CommandError> {
    let mut client = client::connect_for_write(api).await?;
    let mut first = None;
    loop {
        let rest = file.chunks(PART).map(|file| pb::ImportCatalogPart {
            file: file.to_vec(),
            ..Default::default()
        });
        let certificates = certificates
            .chunks(PART)
            .map(|chunk| pb::ImportCatalogPart {
                certificates: chunk.to_vec(),
                ..Default::default()
            });
        let parts: Vec<_> = [options.clone()]
            .into_iter()
            .chain(rest)
            .chain(certificates)
            .collect();
        let sent = client.import_catalog(stream::iter(parts)).await;
        let mut reply = into_reply(api, sent).map_err(|failure| {
            // It may quote the file.
            CommandError::new(failure.code, printable(&failure.text))
        })?;
        if !reply.conflicts.is_empty() {
            return Err(conflicts(api.output, &reply));
        }
        let unfinished = std::mem::take(&mut reply.unfinished);
        // The first response counts everything; later ones count what was left.
        let reply = first.get_or_insert(reply);
        if unfinished {
            note("part of the file was imported; continuing with the rest");
            continue;
        }
        if reply.added.as_ref().is_some_and(|export| export.stale) {
            note(
                "the file was exported without a quorum: the latest changes before it, such as revoked keys, may be missing",
            );
        }
        reply.notes.iter().for_each(|text| note(&printable(text)));
        return Ok(std::mem::take(reply));
    }
}

/// Prints one line for each conflict, and returns the failure.
fn conflicts(output: Output, reply: &pb::ImportCatalogReply) -> CommandError {
    for conflict in &reply.conflicts {
        note(&printable(conflict));
    }
    let count = reply.conflicts.len() as u64 + reply.more_conflicts;
    let text =
        format!("{count} conflict(s), so nothing was imported; see the suggested fixes above");
    CommandError {
        output: match output {
            Output::Json => json(reply),
            Output::Table | Output::Wide => String::new(),
        },
        ..CommandError::new(Code::Other, text)
    }
}
