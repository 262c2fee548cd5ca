//! Tests that the models of departed workers are remembered.

use super::pins::{VERSION, state_with_models};
use crate::catalog::command::{Command, Reply};
use crate::catalog::{Catalog, Claim, Model};
use crate::machine::{Clock, Machine, reborn};
use pontoon_proto::id::WorkerId;

const WEEK: u64 = 7 * 86_400;

fn apply(state: &mut Catalog, command: Command) -> Reply {
    let reply = state.apply(900, Clock(90_000), command, &mut Vec::new());
    state.check().unwrap();
    *state = reborn(state);
    reply
}

fn list(state: &mut Catalog, worker: u8, names: &[&str]) {
    let model = |name: &&str| Model {
        id: (*name).to_owned(),
        entry: "{}".to_owned(),
    };
    let list = Some(names.iter().map(model).collect());
    let worker = WorkerId::from_random([worker; 16]);
    assert_eq!(
        apply(
            state,
            Command::ListModels {
                version: VERSION,
                worker,
                list,
                gone: Vec::new()
            }
        ),
        Reply::Done
    );
}

fn retire(state: &mut Catalog, workers: &[u8], unix: u64) {
    let gone = workers
        .iter()
        .map(|worker| WorkerId::from_random([*worker; 16]))
        .collect();
    assert_eq!(
        apply(
            state,
            Command::RetireModels {
                version: VERSION,
                gone,
                unix
            }
        ),
        Reply::Done
    );
}

fn claims(state: &Catalog) -> [Option<Claim>; 2] {
    ["llama", "qwen"].map(|name| state.models(VERSION).unwrap().claim(name))
}

/// Proves C-MOD-4c.
#[test]
fn c_sch_5_model_of_a_departed_worker_is_remembered_for_seven_days() {
    let mut state = state_with_models();
    list(&mut state, 1, &["llama"]);
    list(&mut state, 2, &["llama", "qwen"]);
    retire(&mut state, &[2], 100);
    retire(&mut state, &[], 99 + WEEK);
    assert_eq!(
        claims(&state),
        [Some(Claim::Listed), Some(Claim::Remembered)]
    );
    retire(&mut state, &[], 100 + WEEK);
    assert_eq!(claims(&state), [Some(Claim::Listed), None]);
}

/// Proves C-MOD-4c.
#[test]
fn c_mod_4_model_is_forgotten_by_a_command_or_by_its_last_live_worker() {
    let mut state = state_with_models();
    list(&mut state, 1, &["llama", "qwen"]);
    retire(&mut state, &[1], 100);
    list(&mut state, 2, &["llama"]);
    let mut forget = |model: &str| {
        apply(
            &mut state,
            Command::ForgetModel {
                version: VERSION,
                model: model.to_owned(),
                actor: "me".to_owned(),
            },
        )
    };
    assert!(matches!(forget("llama"), Reply::Refused(_)));
    assert_eq!(forget("qwen"), Reply::Done);
    list(&mut state, 2, &[]);
    assert_eq!(claims(&state), [None, None]);
}

/// Proves C-MOD-8b.
#[test]
fn name_that_leaves_its_last_list_is_kept_until_it_is_listed_again() {
    let mut state = state_with_models();
    state.write_format(899, crate::format::SAFE_DEFAULTS_FORMAT);
    list(&mut state, 1, &["llama", "qwen"]);
    list(&mut state, 2, &["llama"]);
    for (listed, expected) in [(&[][..], &["qwen"][..]), (&["qwen"], &[])] {
        list(&mut state, 1, listed);
        assert_eq!(
            Vec::from_iter(state.models(VERSION).unwrap().forgotten()),
            expected
        );
    }
}
