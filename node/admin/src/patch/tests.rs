//! Tests of the defaults of a version, and of what a copy inherits.

use super::*;
use pontoon_proto::id::{FunctionId, VersionId};
use serde_json::{Value, json};

/// Resolves flags such as `slots=4` against the defaults, or against `base`.
fn resolved(flags: &str, base: Option<&Version>) -> Result<Version, InvalidSetting> {
    let mut patch = Patch::default();
    for (key, text) in flags
        .split_whitespace()
        .filter_map(|flag| flag.split_once('='))
    {
        let setting = SETTINGS.iter().find(|one| one.key == key).unwrap();
        (setting.set)(&mut patch.policy, Some(setting.parse(text).unwrap()));
    }
    let new = Version::new(
        VersionId::from_random([1; 16]),
        FunctionId::from_random([2; 16]),
        String::new(),
    );
    let (record, base) = base.map_or((new, Base::Defaults), |base| (base.clone(), Base::Record));
    resolve(&Catalog::new(), &patch, record, base)
}

#[track_caller]
fn assert_has(version: &Version, expected: &Value, case: &str) {
    let policy = json!(to_message(version));
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(policy[field], *value, "{field} of {case:?}");
    }
}

#[test]
fn o_set_1_omitted_settings_get_their_defaults() {
    for (flags, expected) in [
        (
            "",
            json!({"grace_ms": 60_000, "queue_ms": 120_000, "pin": "strict", "private": true, "shared_names": true, "slots": 1}),
        ),
        ("wait=5s", json!({"queue_ms": null})),
        (
            "api=openai",
            json!({"queue_ms": 600_000, "stateless": true, "private": false, "affinity": "header:x-pontoon-affinity"}),
        ),
        (
            "stateless=on affinity=header:X-User",
            json!({"queue_ms": null, "affinity": "header:x-user"}),
        ),
        (
            "private=on",
            json!({"private": true, "shared_names": false}),
        ),
        (
            "private=off",
            json!({"private": false, "shared_names": false}),
        ),
        ("session_key=query:room", json!({"private": false})),
        (
            "session_key=subject",
            json!({"private": true, "shared_names": false}),
        ),
        (
            "session_header=x-app",
            json!({"pin": "never", "window_ms": 1_800_000, "protect_ms": 1_800_000}),
        ),
        ("window=15m", json!({"window_max_ms": 900_000})),
    ] {
        let version = resolved(flags, None).unwrap();
        assert_has(&version, &expected, flags);
        assert_eq!(
            resolved(flags, Some(&version)).unwrap(),
            version,
            "a repeat of {flags:?}"
        );
        let reply = Patch {
            policy: to_message(&version),
            ..Patch::default()
        };
        let again = resolve(&Catalog::new(), &reply, version.clone(), Base::Defaults);
        assert_eq!(again.unwrap(), version, "the reply to {flags:?}");
    }
}

#[test]
fn o_set_2_flag_changes_only_its_own_setting() {
    for base in [
        "",
        "wait=5s grace=9s pin=connection private=off",
        "api=openai retry=on",
        "session_header=x-app protect=1m",
    ] {
        let base = resolved(base, None).unwrap();
        for setting in SETTINGS
            .iter()
            .filter(|one| one.is_mutable && one.scope.includes(base.is_stateless()))
        {
            let text = ["7", "45s", "2h", "pack", "off"]
                .into_iter()
                .rfind(|text| setting.parse(text).is_some())
                .unwrap();
            let text = if setting.key == "window" { "45s" } else { text };
            let mut expected = to_message(&base);
            (setting.set)(&mut expected, setting.parse(text));
            let changed = resolved(&format!("{}={text}", setting.key), Some(&base)).unwrap();
            assert_eq!(to_message(&changed), expected, "{}", setting.key);
        }
    }
}

#[test]
fn copy_gets_what_a_new_flag_implies() {
    for (base, flags, expected) in [
        (
            "window=1m",
            "api=openai",
            json!({"window_ms": null, "private": false}),
        ),
        (
            "stateless=on",
            "stateless=off",
            json!({"private": true, "pin": "strict", "affinity": ""}),
        ),
        ("", "session_key=query:room", json!({"private": false})),
        (
            "private=on",
            "session_key=query:room",
            json!({"private": true}),
        ),
        (
            "private=off",
            "session_key=subject",
            json!({"private": true}),
        ),
        (
            "session_key=subject",
            "private=off",
            json!({"session_key": ""}),
        ),
        (
            "",
            "session_header=x-app",
            json!({"window_ms": 1_800_000, "pin": "never"}),
        ),
    ] {
        let base = resolved(base, None).unwrap();
        assert_has(&resolved(flags, Some(&base)).unwrap(), &expected, flags);
    }
}

#[test]
fn contradictions_name_their_setting() {
    for (flags, key, text) in [
        ("affinity=header:x-user", "affinity", "stateless"),
        (
            "stateless=on affinity=x-user",
            "affinity",
            "`header:x-user`",
        ),
        (
            "stateless=on affinity=header:",
            "affinity",
            "`header:x-user`",
        ),
        (
            "stateless=on affinity=header:Keep-Alive",
            "affinity",
            "can't use keep-alive",
        ),
        ("api=openai idle=1s", "idle", "no sessions"),
        ("retry=on", "retry", "stateless"),
        ("window=15m window_max=1s", "window_max", "window_ms"),
        (
            "session_key=subject private=off",
            "private",
            "can't be shared",
        ),
    ] {
        let error = resolved(flags, None).unwrap_err();
        assert!(
            error.key == key && error.text.contains(text),
            "{flags}: {error}"
        );
    }
}
