//! The task of one session: its restore, the wait for its end, its save, and the deletion of its directory.

use super::record::Record;
use super::{Restore, Saves, Signals};
use crate::worker::end_hook;
use crate::worker::run_directory::RunDirectory;
use crate::worker::shell::{Job, Output};
use pontoon_net::clock;
use pontoon_proto::backoff::Backoff;
use pontoon_proto::id::RequestId;
use pontoon_proto::worker::session_state::Step;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The delays before a failed save is repeated.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));

/// The time after which a running command is reported, and the interval at which its output is then updated.
const SLOW_AFTER: Duration = Duration::from_secs(60);
const SLOW_UPDATE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Restore,
    Save,
}

/// Restores a session, and then continues with [`finish`].
pub(super) async fn run(
    saves: Arc<Saves>,
    record: Record,
    signals: Signals,
    on_failure: impl FnOnce(),
) {
    let id = record.id;
    let current = saves.current_directory.lock().take();
    let directory = current.map_or_else(|| RunDirectory::create(&saves.settings), Ok);
    let restored = match &directory {
        Ok(directory) => {
            let restored =
                run_command(&saves, &record, directory, Command::Restore, &signals.ended).await;
            restored.and_then(|()| {
                record
                    .write(directory)
                    .map_err(|error| format!("cannot write to the state directory: {error}"))
            })
        }
        Err(error) => Err(format!("cannot write to the state directory: {error}")),
    };
    match restored {
        Ok(()) => saves
            .table
            .send_modify(|table| table.set_step(id, Step::Restored)),
        Err(_) if signals.ended.is_cancelled() => {}
        Err(output) => {
            tracing::warn!(session = %id, output, "--restore has failed, so the session ends");
            saves.table.send_modify(|table| {
                table
                    .log
                    .note_trouble(&record, Command::Restore, true, output);
                table.set_step(id, Step::RestoreFailed);
            });
            on_failure();
        }
    }
    let Ok(directory) = directory else { return };
    finish(saves, record, signals, directory).await;
}

fn is_unsaved(saves: &Saves, id: RequestId) -> bool {
    let table = saves.table.borrow();
    table
        .sessions
        .get(&id)
        .is_some_and(|entry| entry.step == Step::Unsaved)
}

/// Saves a session after its end, if it was restored, and deletes its directory.
pub(super) async fn finish(
    saves: Arc<Saves>,
    record: Record,
    signals: Signals,
    directory: RunDirectory,
) {
    let id = record.id;
    if saves.table.borrow().restore(id) == Some(Restore::Succeeded) || is_unsaved(&saves, id) {
        let mut saving = pin!(save(&saves, &record, &signals, &directory));
        // A busy disk must not delay the save.
        tokio::select! {
            () = &mut saving => {}
            synced = directory.sync(), if record.needs_sync() => {
                if let Err(error) = async { synced?; record.write_synced(&directory).await }.await {
                    tracing::warn!(session = %id, %error, "cannot sync the restored files, so they are not saved after a reboot");
                }
                saving.await;
            }
        }
    }
    // Before the report, so that no later sidecar saves it again, or saves a directory that was partly deleted.
    let _or_never_written = std::fs::remove_file(directory.record());
    let mut settled = (Step::Saved, String::new());
    saves.table.send_modify(|table| {
        table.set_step(id, Step::Saved);
        table
            .sessions
            .get(&id)
            .inspect(|entry| settled = (entry.step, entry.reason.clone()));
    });
    let (step, reason) = settled;
    tracing::info!(session = %id, result = step.as_str_name(), "finished with the state of a session");
    signals.ended.cancelled().await;
    if record.is_recycled {
        signals.quiet.cancelled().await;
    } else if step != Step::Lost {
        end_hook::post(&saves.settings, id, &reason, || false).await;
    }
    directory.delete().await;
}

/// Waits until a session has ended and is quiet, and repeats its save until that succeeds, or is given up.
async fn save(saves: &Saves, record: &Record, signals: &Signals, directory: &RunDirectory) {
    let id = record.id;
    signals.ended.cancelled().await;
    signals
        .given_up
        .run_until_cancelled(signals.quiet.cancelled())
        .await;
    let mut backoff = RETRY;
    while is_unsaved(saves, id) {
        match run_command(saves, record, directory, Command::Save, &signals.given_up).await {
            Ok(()) => break,
            Err(_) if signals.given_up.is_cancelled() => {}
            Err(output) => {
                tracing::warn!(session = %id, output, "--save has failed, and is repeated");
                saves.table.send_modify(|table| {
                    table.log.note_trouble(record, Command::Save, true, output)
                });
                signals
                    .given_up
                    .run_until_cancelled(sleep(backoff.next_delay()))
                    .await;
            }
        }
    }
}

/// Runs a command once. The error has the end of its output.
async fn run_command(
    saves: &Saves,
    record: &Record,
    directory: &RunDirectory,
    which: Command,
    cancel: &CancellationToken,
) -> Result<(), String> {
    let commands = saves.settings.saves.as_ref().ok_or("there is no --save")?;
    let [key, serial] = pontoon_proto::state_texts(&record.key, record.serial);
    let mut variables = vec![
        ("PONTOON_SESSION_ID", record.id.to_string().into()),
        ("PONTOON_SESSION_KEY", key.into()),
        ("PONTOON_SESSION_SERIAL", serial.into()),
        directory.lock_variable(),
    ];
    variables.extend(
        record
            .is_recycled
            .then(|| ("TMPDIR", directory.temporary().into())),
    );
    let command = match which {
        Command::Restore => &commands.restore,
        Command::Save => &commands.save,
    };
    let output = Output::default();
    let mut running = pin!(commands.runner.run(Job {
        command,
        variables,
        output: Some(&output),
        cancel
    }));
    let mut limit = SLOW_AFTER;
    loop {
        match clock::within(limit, &mut running).await {
            Some(result) => {
                return result.map_err(|cause| {
                    [output.line(), cause]
                        .into_iter()
                        .find(|text| !text.is_empty())
                        .unwrap_or_default()
                });
            }
            None => saves
                .table
                .send_modify(|table| table.log.note_trouble(record, which, false, output.line())),
        }
        limit = SLOW_UPDATE;
    }
}
