//! Tests of the worker that a turn of a conversation gets (C-ANY-9).

use super::*;
use crate::balance::{Conversation, PromptKind};
use pontoon_llm::{PrefixHasher, Prefixes};

/// A call of a conversation, with the size of its history in KiB unless it is the first.
fn turn(conversation: u32, kib: Option<u32>) -> Requirements {
    let kind = kib.map_or(PromptKind::FirstTurn, |kib| PromptKind::LaterTurn {
        bytes: kib << 10,
        has_cache_key: false,
    });
    let preference = Preference {
        conversation: Some(Conversation::new(
            user(1, 1),
            [0, conversation],
            kind,
            Prefixes::default(),
        )),
        ..Preference::default()
    };
    Requirements {
        preference,
        ..plain()
    }
}

fn idle_pool() -> Test {
    let mut t = Test::new(&[0, 0]);
    (0..2).for_each(|number| t.apply(number, grant(4, 0)));
    t
}

impl Test {
    /// Makes a whole call, and returns the number of its worker.
    fn call(&mut self, need: Requirements) -> u8 {
        let credit = self.take(need).unwrap();
        self.give_back(credit);
        u8::from(credit.worker == worker(1))
    }

    fn set_calls_elsewhere(&mut self, number: u8, active_elsewhere: u32) {
        self.apply(
            number,
            Grant {
                active_elsewhere,
                ..grant(0, 0)
            },
        );
    }
}

/// Proves C-ANY-9b.
#[test]
fn c_any_9_later_turn_stays_within_its_slack_and_then_moves_permanently() {
    for conversation in 0..8 {
        let mut t = idle_pool();
        let first = t.call(turn(conversation, None));
        t.set_calls_elsewhere(first, 2);
        assert_eq!(t.call(turn(conversation, Some(32))), first);
        t.set_calls_elsewhere(first, 3);
        assert_ne!(t.call(turn(conversation, Some(32))), first);
        t.set_calls_elsewhere(first, 0);
        assert_ne!(t.call(turn(conversation, Some(32))), first);
    }
}

#[test]
fn c_any_9_identical_concurrent_calls_are_spread() {
    for kib in [None, Some(100)] {
        let mut t = idle_pool();
        let credits: Vec<_> = (0..4).map(|_| t.take(turn(1, kib)).unwrap()).collect();
        assert_eq!(
            credits
                .iter()
                .filter(|credit| credit.worker == worker(0))
                .count(),
            2
        );
    }
}

#[test]
fn c_any_9_call_waits_only_for_a_first_grant_and_a_forced_choice_is_forgotten() {
    let own = idle_pool().call(turn(1, None));
    let mut t = Test::new(&[0, 0]);
    t.apply(1 - own, grant(4, 0));
    t.worker(own).linked = Some(t.now);
    assert_eq!(t.take(turn(1, None)), None);
    t.apply(own, grant(0, 0));
    assert_ne!(t.call(turn(1, None)), own);
    t.apply(own, grant(1, 0));
    assert_eq!(t.call(turn(1, Some(1))), own);
}

/// Proves C-ANY-9c.
#[test]
fn c_any_9_worker_that_last_ran_another_model_counts_as_busier() {
    for mut need in [plain(), turn(1, None)] {
        let mut of_model = |model| {
            need.preference.model = Some(model);
            need.clone()
        };
        let mut t = idle_pool();
        let red = t.call(of_model(1));
        assert_ne!(t.call(of_model(2)), red);
        t.set_calls_elsewhere(red, 1);
        assert_eq!(t.call(of_model(1)), red);
        t.set_calls_elsewhere(red, 3);
        assert_ne!(t.call(of_model(1)), red);
    }
}

/// Proves C-ANY-9c.
#[test]
fn c_any_9_turn_waits_for_a_credit_rather_than_load_its_model_elsewhere() {
    let mut t = Test::new(&[0, 0]);
    t.apply(0, grant(4, 0));
    t.apply(1, grant(0, 0));
    t.worker(0).last_model = Some(1);
    t.worker(1).last_model = Some(2);
    let mut need = turn(1, None);
    need.preference.model = Some(2);
    t.wait(need, "call");
    assert_eq!((t.serve(), t.demand(1).waiting), (None, 1));
    t.apply(1, grant(1, 0));
    assert_eq!(t.serve(), Some(("call", worker(1))));
}

/// The first turn of a user's question about a document, whose text is `kib` KiB of one byte.
fn question(owner: u8, number: u32, document: (u8, usize)) -> Requirements {
    prompt(PromptKind::FirstTurn, owner, number, document)
}

fn completion(number: u32, document: (u8, usize)) -> Requirements {
    prompt(PromptKind::Completion, 1, number, document)
}

fn prompt(kind: PromptKind, owner: u8, number: u32, (byte, kib): (u8, usize)) -> Requirements {
    let mut text = PrefixHasher::default();
    text.add(&vec![byte; kib << 10]);
    let prefixes = Prefixes::new(&text, &PrefixHasher::default());
    let mut need = plain();
    need.preference.conversation = Some(Conversation::new(
        user(1, owner),
        [0, number],
        kind,
        prefixes,
    ));
    need
}

#[test]
fn c_any_14_first_turn_follows_its_prefix_within_one_call_per_16_kib() {
    for (kib, slack) in [(8, 0), (16, 1), (40, 2), (200, 3)] {
        let mut t = Test::new(&[0, 0]);
        for number in 0..2 {
            t.worker(number).known.slots = 8;
            t.apply(number, grant(4, 0));
        }
        let first = t.call(question(1, 0, (b'a', kib)));
        t.set_calls_elsewhere(first, slack);
        for number in 1..20 {
            assert_eq!(t.call(question(1, number, (b'a', kib))), first, "{kib}");
        }
        t.set_calls_elsewhere(first, slack + 1);
        assert_ne!(t.call(question(1, 20, (b'a', kib))), first, "{kib}");
    }
}

#[test]
fn c_any_14_prefix_of_another_user_or_text_does_not_count() {
    for (owner, document, follows) in [
        (1, (b'a', 64), true),
        (2, (b'a', 64), false),
        (1, (b'b', 64), false),
        (1, (b'a', 7), false),
    ] {
        let mut t = idle_pool();
        let first = t.call(question(1, 0, (b'a', 64)));
        t.set_calls_elsewhere(first, 1);
        let second = t.call(question(owner, 1, document));
        assert_eq!(second == first, follows, "{owner} {document:?}");
    }
}

#[test]
fn c_any_14_longest_match_wins() {
    let mut t = idle_pool();
    let short = t.call(question(1, 0, (b'a', 8)));
    t.set_calls_elsewhere(short, 1);
    assert_ne!(t.call(question(1, 1, (b'a', 64))), short);
    t.set_calls_elsewhere(short, 0);
    t.set_calls_elsewhere(1 - short, 2);
    assert_ne!(t.call(question(1, 2, (b'a', 64))), short);
}

#[test]
fn c_any_14_completion_follows_its_prefix_but_concurrent_ones_spread() {
    let mut t = idle_pool();
    let first = t.call(completion(0, (b'a', 64)));
    t.set_calls_elsewhere(first, 2);
    assert_eq!(t.call(completion(1, (b'a', 64))), first);
    t.set_calls_elsewhere(first, 0);
    let workers = [2, 3, 4, 5].map(|number| t.take(completion(number, (b'a', 64))).unwrap().worker);
    assert_eq!(workers[..2], [worker(first), worker(1 - first)]);
    assert_ne!(workers[2], workers[3]);

    let mut t = idle_pool();
    let workers = [64, 40].map(|kib| t.take(completion(1, (b'a', kib))).unwrap().worker);
    assert_ne!(workers[0], workers[1], "a part of the prompt is shared");
}

#[test]
fn c_any_14_completions_displace_no_chat() {
    let mut t = idle_pool();
    let chat = t.call(turn(1, None));
    let document = t.call(question(1, 2, (b'a', 64)));
    let mut text = PrefixHasher::default();
    text.add(&[0; 8 << 10]);
    let prefixes = Prefixes::new(&text, &PrefixHasher::default());
    for model in 1..20_000 {
        let mut need = plain();
        need.preference.conversation = Some(Conversation::new(
            user(1, 1),
            [model, 0],
            PromptKind::Completion,
            prefixes,
        ));
        t.call(need);
    }
    let credit = t.take(turn(1, Some(32))).unwrap();
    assert_eq!(
        (credit.worker, credit.conversation.unwrap().is_remembered),
        (worker(chat), true)
    );
    t.give_back(credit);
    t.set_calls_elsewhere(document, 2);
    assert_eq!(t.call(question(1, 3, (b'a', 64))), document);
}
