//! Exports the catalog to a file, and imports such a file (`pontoon cluster export` and `import`).
//!
//! [`mod@file`] has the file format, and [`plan`] computes the commands of an import. This file has the request handlers.

mod file;
mod plan;
mod records;
#[cfg(test)]
mod tests;

use super::access::Caller;
use super::steps::{PART, in_background};
use super::{Context, GROUP_WAIT};
use file::Export;
use futures::StreamExt as _;
use plan::Plan;
use pontoon_acme::saved;
use pontoon_net::clock;
use pontoon_net::host::atomic_file;
use pontoon_proto::admin as pb;
use pontoon_proto::cluster::shown;
use pontoon_proto::grpc::Replies;
use pontoon_raft::catalog::Catalog;
use pontoon_schema::EXPORT_MAX;
use std::io;
use std::path::Path;
use tonic::{Response, Status, Streaming};

/// Maximum number of conflicts in a response. More than that can't be fixed record by record anyway.
const CONFLICTS_MAX: usize = 1_000;

impl Context {
    pub(super) async fn export_catalog(
        &self,
        caller: Caller,
        pb::ExportCatalogRequest {
            stale,
            with_certificates,
        }: pb::ExportCatalogRequest,
    ) -> Result<Response<Replies<pb::ExportCatalogPart>>, Status> {
        let (catalog, stale) = match self.cluster.catalog().read(GROUP_WAIT).await {
            Ok(catalog) => (catalog, false),
            Err(_) if stale => (self.catalog(), true),
            Err(_) => {
                return Err(Status::unavailable(
                    "this node can't reach a leader of the catalog, so its replica may be stale: \
                     retry, or export it anyway with --stale",
                ));
            }
        };
        let certificates = if with_certificates {
            saved::write(catalog.acme())
        } else {
            Vec::new()
        };
        let what = if certificates.is_empty() {
            ""
        } else {
            " with its certificates"
        };
        self.record(format!("export the catalog{what}"), "", &caller)
            .await;
        let cluster = self.peers.me().cluster;
        let export = move || {
            let export = export_of(&catalog, &cluster, stale);
            let text = export.write().map_err(|error| {
                Status::internal(format!("cannot serialize the catalog as JSON: {error}"))
            })?;
            Ok((text, summary(&export)))
        };
        let (text, summary) = in_background(export).await?;
        let certificates = certificates
            .chunks(PART)
            .map(|chunk| pb::ExportCatalogPart {
                certificates: chunk.to_vec(),
                ..Default::default()
            });
        let mut parts: Vec<_> = certificates
            .chain(text.as_bytes().chunks(PART).map(part))
            .collect();
        if let Some(last) = parts.last_mut() {
            last.summary = Some(summary);
        }
        Ok(Response::new(
            futures::stream::iter(parts.into_iter().map(Ok)).boxed(),
        ))
    }

    pub(super) async fn import_catalog(
        &self,
        caller: Caller,
        mut parts: Streaming<pb::ImportCatalogPart>,
    ) -> Result<Response<pb::ImportCatalogReply>, Status> {
        let began = clock::now();
        let Some(first) = parts.message().await? else {
            return Err(Status::invalid_argument("the request contains no file"));
        };
        let mut file = first.file;
        let mut certificates = first.certificates;
        let regions = first.regions;
        while let Some(part) = parts.message().await? {
            file.extend(part.file);
            certificates.extend(part.certificates);
            Export::check_start(&file)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            if file.len() + certificates.len() > EXPORT_MAX {
                return Err(Status::invalid_argument(format!(
                    "the file exceeds {} MiB: check that it is an export",
                    EXPORT_MAX >> 20
                )));
            }
        }
        let catalog = self.cluster.catalog().read(GROUP_WAIT).await.map_err(|_| {
            Status::unavailable(format!(
                "this node can't reach a leader of the catalog, and nothing was imported: {}",
                self.advice()
            ))
        })?;
        let actor = caller.actor.clone();
        let (plan, mut reply) = in_background(move || {
            planned(
                &catalog,
                &file,
                &regions,
                first.drop_unknown_regions,
                &actor,
            )
        })
        .await?;
        if first.dry_run || !reply.conflicts.is_empty() {
            return Ok(Response::new(reply));
        }
        let (written, finished) = self.write_steps(&caller, plan.steps, began).await?;
        reply.unfinished = !finished;
        if finished && !certificates.is_empty() {
            self.restore_certificates(&certificates).await?;
        }
        Ok(written.with(reply))
    }
}

/// Saves a node's replica of the catalog as an export that is marked as stale. Blocks.
pub fn save(catalog: &Catalog, cluster: &[u8; 16], path: &Path) -> io::Result<()> {
    let text = export_of(catalog, cluster, true).write()?;
    atomic_file::replace(path, text.as_bytes(), 0o600)
}

fn export_of(catalog: &Catalog, cluster: &[u8; 16], stale: bool) -> Export {
    let time = clock::utc(clock::unix_seconds());
    Export::of(catalog, hex::encode(shown(cluster)), time, stale)
}

/// Reads a file and compares it with the catalog.
fn planned(
    catalog: &Catalog,
    file: &[u8],
    regions: &[pb::RegionName],
    drops_unknown_regions: bool,
    actor: &str,
) -> Result<(Plan, pb::ImportCatalogReply), Status> {
    let mut export =
        Export::read(file).map_err(|error| Status::invalid_argument(error.to_string()))?;
    export.rename_regions(|name| {
        let renamed = regions.iter().find(|region| region.in_file == name);
        renamed.map(|region| region.here.clone())
    });
    let notes = export
        .drop_regions(|name| !drops_unknown_regions || catalog.region_by_name(name).is_some());
    let plan = Plan::new(catalog, &export, actor);
    let reply = pb::ImportCatalogReply {
        notes,
        ..reply(&plan, &export)
    };
    Ok((plan, reply))
}

fn part(file: &[u8]) -> pb::ExportCatalogPart {
    pb::ExportCatalogPart {
        file: file.to_vec(),
        ..Default::default()
    }
}

fn summary(export: &Export) -> pb::CatalogSummary {
    pb::CatalogSummary {
        tenants: export.tenants.len() as u64,
        functions: export.functions.len() as u64,
        versions: export.versions.len() as u64,
        keys: export.keys.len() as u64,
        time: export.time.clone(),
        stale: export.stale,
    }
}

fn reply(plan: &Plan, export: &Export) -> pb::ImportCatalogReply {
    let conflicts = plan.conflicts.iter().take(CONFLICTS_MAX);
    pb::ImportCatalogReply {
        conflicts: conflicts.cloned().collect(),
        more_conflicts: plan.conflicts.len().saturating_sub(CONFLICTS_MAX) as u64,
        added: Some(pb::CatalogSummary {
            tenants: plan.tenants,
            functions: plan.functions,
            versions: plan.versions,
            keys: plan.keys,
            ..summary(export)
        }),
        revoked: plan.revoked,
        notes: Vec::new(),
        unfinished: false,
    }
}
