//! The admin API's handlers for `pontoon apply` and `pontoon catalog show`, which read and write the catalog as a declarative
//! TOML file.
//!
//! [`mod@file`] reads a file, with [`table`] and [`split`] for its TOML. [`plan`] turns it into commands, and tries them on a copy of the catalog.
//! [`fields`] describes a record in the file's terms, both for the diff and for [`show`].

mod fields;
mod file;
mod plan;
mod show;
mod split;
mod table;
#[cfg(test)]
mod tests;
mod values;
mod version;

use super::Context;
use super::access::Caller;
use super::steps::{PART, in_background};
use super::write::Written;
use futures::StreamExt as _;
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::grpc::Replies;
use pontoon_schema::CATALOG_FILE_MAX as FILE_MAX;
use tonic::{Response, Status, Streaming};

/// The maximum number of changes in a response.
const CHANGES_MAX: usize = 10_000;

impl Context {
    pub(super) async fn apply_catalog(
        &self,
        caller: Caller,
        mut parts: Streaming<pb::ApplyCatalogPart>,
    ) -> Result<Response<pb::ApplyCatalogReply>, Status> {
        let began = clock::now();
        let pb::ApplyCatalogPart {
            mut file,
            dry_run,
            prune,
            keep_calls,
        } = parts.message().await?.unwrap_or_default();
        while let Some(part) = parts.message().await? {
            file.extend(part.file);
            if file.len() > FILE_MAX {
                return Err(Status::invalid_argument(format!(
                    "the file exceeds {} MiB: split it by tenant",
                    FILE_MAX >> 20
                )));
            }
        }
        let catalog = self.current_catalog().await?;
        let options = plan::Options {
            actor: caller.actor.clone(),
            prune,
            abort_at: (!keep_calls).then(clock::unix_ms),
            clear_text: self.clear_text,
            directories: self.directories("")?,
        };
        let mut plan =
            match in_background(move || Ok(plan::plan(&catalog, &file, &options))).await? {
                Ok(plan) => plan,
                Err(errors) => {
                    return Ok(Response::new(pb::ApplyCatalogReply {
                        errors,
                        ..Default::default()
                    }));
                }
            };
        let mut written = Written::default();
        let mut finished = true;
        if !dry_run {
            (written, finished) = self.write_steps(&caller, plan.steps, began).await?;
            if prune {
                self.end_deleted_sessions().await;
            }
        }
        let more_changes = plan.changes.len().saturating_sub(CHANGES_MAX) as u64;
        plan.changes.truncate(CHANGES_MAX);
        Ok(written.with(pb::ApplyCatalogReply {
            errors: Vec::new(),
            changes: plan.changes,
            more_changes,
            unlisted: plan.unlisted,
            unfinished: !finished,
            warnings: plan.warnings,
        }))
    }

    pub(super) async fn show_catalog(
        &self,
        tenant: &str,
    ) -> Result<Response<Replies<pb::ShowCatalogPart>>, Status> {
        let catalog = self.current_catalog().await?;
        let only = (!tenant.is_empty())
            .then(|| self.tenant_named(tenant))
            .transpose()?;
        let text = in_background(move || Ok(show::show(&catalog, only))).await?;
        let parts: Vec<_> = text
            .as_bytes()
            .chunks(PART)
            .map(|file| {
                Ok(pb::ShowCatalogPart {
                    file: file.to_vec(),
                })
            })
            .collect();
        Ok(Response::new(futures::stream::iter(parts).boxed()))
    }
}
