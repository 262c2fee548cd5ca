//! Tests of applying catalog files to an in-memory catalog.

use super::plan::{Options, Plan, plan};
use super::show::show;
use pontoon_proto::format::FORMAT;
use pontoon_proto::id::{FunctionId, RegionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, Function, Region, Reply};
use pontoon_raft::machine::Machine as _;
use pontoon_raft::member::Survive;

/// Uses every key of the format, in the form that `show` writes. `#N` stands for a hash.
const FULL: &str = r##"[tenants.acme]
limit.sessions = 100
limit.rate = 0.5
limit.burst = 3

[tenants.acme.functions.llm]
aliases = ["meta/Llama \"3\""]
shared_with = ["guest.example"]

[tenants.acme.functions.llm.versions.blue]
slots = 8
api = "openai"
affinity = "header:x-user"
placement = "pack"
wait = "2m"
weight = 90

[[tenants.acme.functions.llm.versions.blue.worker_keys]]
sha256 = "#1"

[tenants.acme.functions.llm.versions.green]
slots = 1
stateless = true
regions = ["eu"]
weight = 10
limit.sessions = 5

[tenants.acme.functions.tools]

[tenants.acme.functions.tools.versions.v1]
slots = 4
session_header = "mcp-session-id"
shared = false
window = "30m"
protect = "30m"

[tenants.acme.functions.tools.versions.v2]
state = "inactive"
slots = 2
session_key = "query:room"
pin = "never"
private = true
forward_credentials = true
window = "1500ms"
window_max = "1h"
idle = "1d"
protect = "5s"
grace = "9s"
regions = "home"

[[tenants.acme.keys]]
sha256 = "#2"
subject = "backend"
functions = ["llm", "tools"]
expires = "2031-06-30T12:00:00Z"
one_session = true
may_mint = true
manage = true

[[tenants.acme.trusts]]
issuer = "https://id.example"
audience = "calls"
subjects = ["repo:acme/*"]
claims = ["groups=ml"]
functions = ["llm"]
manage = true
jwks_uri = "https://id.example/keys"

[tenants."guest.example"]
suspended = true

[[tenants."guest.example".keys]]
sha256 = "#3"
functions = ["llm"]
manage = false

[[tenants."guest.example".trusts]]
account = "nca-1"
manage = false

[[operator_keys]]
sha256 = "#4"
role = "viewer"
"##;

fn with_hashes(text: &str) -> String {
    (1..=9).fold(text.to_owned(), |text, digit| {
        text.replace(&format!("#{digit}"), &digit.to_string().repeat(64))
    })
}

fn run(catalog: &mut Catalog, command: Command) {
    assert_eq!(
        catalog.apply(1, catalog.clock(), command, &mut Vec::new()),
        Reply::Done
    );
    catalog.check().unwrap();
}

fn empty() -> Catalog {
    let mut catalog = Catalog::new();
    run(&mut catalog, Command::RaiseFormat { format: FORMAT });
    let voter = pontoon_raft::catalog::command::FirstVoter {
        node: pontoon_proto::id::NodeId(1),
        data_epoch: 1,
    };
    run(
        &mut catalog,
        Command::AddRegion(Region::new(RegionId(1), "eu", Survive::Zone, vec![voter])),
    );
    catalog
}

/// The plan, or its errors as `LINE KEY: TEXT`.
fn try_plan(catalog: &Catalog, text: &str, prune: bool) -> Result<Plan, Vec<String>> {
    let options = Options {
        actor: "test".to_owned(),
        prune,
        abort_at: Some(1),
        clear_text: false,
        directories: Vec::new(),
    };
    let errors = |errors: Vec<pontoon_proto::admin::FileError>| {
        errors
            .iter()
            .map(|one| format!("{} {}: {}", one.line, one.key, one.text))
            .collect()
    };
    plan(catalog, with_hashes(text).as_bytes(), &options).map_err(errors)
}

/// Applies a file, checks that a second run does nothing, and returns the changes.
fn apply(catalog: &mut Catalog, text: &str, prune: bool) -> Vec<String> {
    let plan = try_plan(catalog, text, prune).unwrap();
    for step in plan.steps {
        run(catalog, Command::All(step));
    }
    let again = try_plan(catalog, text, prune).unwrap();
    assert!(
        again.steps.is_empty() && again.changes.is_empty(),
        "{again:?}"
    );
    plan.changes
        .iter()
        .map(|change| format!("{} {} {}", change.action, change.kind, change.name))
        .collect()
}

fn full() -> Catalog {
    let mut catalog = empty();
    assert_eq!(apply(&mut catalog, FULL, false).len(), 14);
    catalog
}

/// A variant of [`FULL`] as `show` prints it, which always writes `queue`.
fn as_shown(text: &str) -> String {
    let queues = [
        ("wait = \"2m\"\n", "2m"),
        ("stateless = true\n", "30s"),
        ("window = \"30m\"\n", "2m"),
        ("idle = \"1d\"\n", "2m"),
    ];
    queues
        .iter()
        .fold(with_hashes(text), |text, (line, queue)| {
            text.replace(line, &format!("{line}queue = \"{queue}\"\n"))
        })
}

#[test]
fn show_prints_the_file_that_was_applied() {
    assert_eq!(show(&full(), None), as_shown(FULL));
}

#[test]
fn line_endings_quoting_and_inline_tables_make_no_difference() {
    let catalog = full();
    let inline = FULL.replace(
        "limit.sessions = 100\nlimit.rate = 0.5\nlimit.burst = 3",
        "limit = { burst = 0x3, rate = 5e-1, sessions = 1_00 }",
    );
    let date = FULL.replace("\"2031-06-30T12:00:00Z\"", "2031-06-30T14:00:00+02:00");
    let minutes = FULL.replace("\"2031-06-30T12:00:00Z\"", "2031-06-30T12:00Z");
    let quotes = FULL
        .replace("\\\"3\\\"", "THREE")
        .replace('"', "'")
        .replace("THREE", "\"3\"");
    for text in [
        FULL.replace('\n', "\r\n"),
        format!("\u{feff}{FULL}"),
        inline,
        date,
        minutes,
        quotes,
    ] {
        assert!(
            try_plan(&catalog, &text, true).unwrap().steps.is_empty(),
            "{text}"
        );
    }
}

#[test]
fn changed_and_removed_keys_update_their_records() {
    let mut catalog = full();
    let text = FULL
        .replace("slots = 8", "slots = 16")
        .replace("limit.sessions = 100\n", "")
        .replace("subjects = [\"repo:acme/*\"]\n", "");
    let plan = try_plan(&catalog, &text, false).unwrap();
    let slots = &plan.changes[1].fields[0];
    assert_eq!(
        [&slots.field, &slots.before, &slots.after],
        ["slots", "8", "16"]
    );
    assert_eq!(
        apply(&mut catalog, &text, false),
        [
            "update tenant acme",
            "update version acme/llm/blue",
            "update trust of acme in issuer \"https://id.example\" with audience \"calls\""
        ]
    );
    assert_eq!(show(&catalog, None), as_shown(&text));
}

#[test]
fn errors_name_line_and_key() {
    let catalog = full();
    let version = "tenants.acme.functions.llm.versions.blue";
    for (old, new, expected) in [
        (
            "slots = 8",
            "slot = 8",
            format!("11 {version}.slot: unknown key; did you mean `slots`?"),
        ),
        (
            "slots = 8",
            "slots = \"8\"",
            format!("11 {version}.slots: must be an integer from 1 to 16384"),
        ),
        ("slots = 8", "slots = 8 8", "11 : ".to_owned()),
        ("functions.tools]", "functions.tools-1.5]", "28 tenants.acme.functions.tools-1.5: unknown key; put a name that contains a dot in quotes".to_owned()),
        (
            "slots = 8",
            "slots = 8\nslots = 9",
            "12 : duplicate key".to_owned(),
        ),
        (
            "slots = 8",
            "window = \"5s\"",
            format!("11 {version}.window: a stateless version has no sessions"),
        ),
        (
            "wait = \"2m\"",
            "wait = 120",
            format!("15 {version}.wait: must be a duration"),
        ),
        (
            "\"pack\"",
            "\"dense\"",
            format!("14 {version}.placement: placement must be"),
        ),
        (
            "header:x-user",
            "header:x-team",
            format!("13 {version}.affinity: differs from the existing version"),
        ),
        (
            "[\"eu\"]",
            "[\"mars\"]",
            "24 tenants.acme.functions.llm.versions.green.regions: there is no region \"mars\""
                .to_owned(),
        ),
        (
            "[\"guest.example\"]",
            "[\"nobody\"]",
            "8 tenants.acme.functions.llm.shared_with: there is no tenant".to_owned(),
        ),
        (
            "\"#2\"",
            "\"pnt_c_secret\"",
            "52 tenants.acme.keys.sha256: must be the 64 hexadecimal digits".to_owned(),
        ),
        (
            "\"#2\"",
            "\"#1\"",
            "52 tenants.acme.keys.sha256: the file has this key twice".to_owned(),
        ),
        (
            "\"backend\"",
            "\"other\"",
            "53 tenants.acme.keys.subject: key ".to_owned(),
        ),
        (
            "[\"llm\", \"tools\"]",
            "[\"llm\", \"toys\"]",
            "54 tenants.acme.keys.functions: this tenant has no function \"toys\"".to_owned(),
        ),
        (
            "[\"llm\", \"tools\"]",
            "[]",
            "54 tenants.acme.keys.functions: must be a list of at least one".to_owned(),
        ),
    ] {
        let errors = try_plan(&catalog, &FULL.replacen(old, new, 1), false).unwrap_err();
        assert!(
            errors[0].starts_with(&expected) && !errors[0].contains("c_secret"),
            "{errors:?}"
        );
    }
}

#[test]
fn prune_removes_only_unlisted_records_of_listed_tenants() {
    let mut catalog = full();
    let text = "[tenants.acme.functions.llm]\nshared_with = ['guest.example']\nversions.green = { stateless = true }";
    assert_eq!(try_plan(&catalog, text, false).unwrap().unlisted, 7);
    let changes = apply(&mut catalog, text, true);
    assert_eq!(
        changes
            .iter()
            .filter(|change| change.starts_with("remove"))
            .count(),
        7,
        "{changes:?}"
    );
    let shown = show(&catalog, None);
    let full = with_hashes(FULL);
    assert!(
        shown.ends_with(&full[full.find("[tenants.\"guest").unwrap()..]),
        "{shown}"
    );

    let errors = try_plan(&catalog, FULL, false).unwrap_err();
    assert!(
        errors.len() == 2 && errors.iter().all(|error| error.contains("is revoked")),
        "{errors:?}"
    );
    // Another tenant's key is limited to this function.
    let errors = try_plan(&catalog, "[tenants.acme]", true).unwrap_err();
    assert!(errors[0].contains("revoke key"), "{errors:?}");
}

#[test]
fn duplicate_names_are_errors_and_show_writes_their_ids() {
    let mut catalog = full();
    let id = FunctionId::from_random([7; 16]);
    let tenant = catalog.tenant_by_name("acme").unwrap().id;
    run(
        &mut catalog,
        Command::CreateFunction(Function {
            id,
            tenant,
            name: "tools".to_owned(),
            actor: String::new(),
        }),
    );
    let errors = try_plan(&catalog, FULL, false).unwrap_err();
    assert!(
        errors[0].starts_with("28 tenants.acme.functions.tools: the name \"tools\" is ambiguous"),
        "{errors:?}"
    );
    let shown = show(&catalog, None);
    assert!(apply(&mut catalog, &shown, true).is_empty());
    // The key's list of functions can now have the name `tools` instead of an id.
    let renamed = format!("{FULL}\n[tenants.acme.functions.toys]\nid = \"{id}\"");
    assert_eq!(
        apply(&mut catalog, &renamed, true),
        ["update function acme/toys", "update key of clients of acme"]
    );
}

#[test]
fn an_alias_moves_between_functions() {
    let mut catalog = empty();
    let text = |aliases: [&str; 2]| {
        format!(
            "[tenants.t.functions]\na.aliases = [{}]\nb.aliases = [{}]",
            aliases[0], aliases[1]
        )
    };
    apply(&mut catalog, &text(["", "'model'"]), false);
    assert_eq!(apply(&mut catalog, &text(["'model'", ""]), false).len(), 2);
    assert!(try_plan(&catalog, &text(["'model'", "'model'"]), false).is_err());
}

#[test]
fn o_apl_1_large_file_is_valid_in_every_layout_and_its_errors_keep_their_lines() {
    let hashes = || (0..8_000).map(|number| format!("sha256 = '{number:064x}'"));
    let tables: String = hashes()
        .map(|hash| format!("[[tenants.a.keys]] # a, [b\nsubject = 'x'\nmay_mint = true\n{hash}\n"))
        .collect();
    let items: Vec<String> = hashes()
        .map(|hash| format!("{{ functions = ['f', 'g'], subject = 'x', {hash} }}"))
        .collect();
    let array = format!(
        "\u{feff}[tenants.a]\r\nkeys = [\r\n{},\r\n]",
        items.join(", # c\r\n")
    );
    let inline = format!("tenants = {{ a = {{ keys = [{}] }} }}", items.join(","));
    for file in [&tables, &array, &inline] {
        assert!(file.len() > 2 * super::split::PIECE);
        let read = super::file::File::read(file.as_bytes()).unwrap();
        assert_eq!(read.tenants[0].keys.len(), 8_000);
    }
    let wrong = tables + "colour = 1\n";
    let errors = super::table::located(
        wrong.as_bytes(),
        super::file::File::read(wrong.as_bytes()).err().unwrap(),
    );
    assert_eq!(
        (errors.len(), errors[0].line, &*errors[0].key),
        (1, 32_001, "tenants.a.keys.colour")
    );
}
