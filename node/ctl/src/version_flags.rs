//! The flags and columns of a version's settings, which follow from their declarations in [`SETTINGS`].

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Args, Command, FromArgMatches, Id, ValueEnum};
use pontoon_proto::admin as pb;
use pontoon_schema::version_settings::{Kind, SETTINGS, Scope, Setting};
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// The settings that flags give, as a patch. A new version has flags for all of them, and an existing one for the mutable ones.
#[derive(Clone, Debug)]
pub struct Flags<const IS_NEW: bool>(pub pb::VersionPolicy);

/// The flags of `version create` and `publish`.
pub(crate) type Policy = Flags<true>;

/// The flags of `version set`.
pub(crate) type Mutable = Flags<false>;

/// The first fields of a version in tables.
const COLUMNS: &[&str] = &[
    "id",
    "function_id",
    "state",
    "policy.slots",
    "policy.window_ms",
    "policy.window_max_ms",
    "policy.idle_ms",
    "policy.wait_ms",
    "policy.pin",
    "policy.stateless",
    "policy.private",
    "policy.affinity",
    "policy.api",
    "policy.session_header",
    "policy.session_key",
    "policy.protect_ms",
    "policy.grace_ms",
    "sessions_now",
    "waiting",
    "limit.sessions_max",
    "limit.rate",
    "limit.burst",
    "weight",
    "spill",
    "regions",
    "policy.placement",
    "function",
    "name",
    "policy.per_user",
    "policy.retry",
    "policy.eject",
    "policy.models",
    "policy.queue_ms",
];

/// All fields of a version in tables. Those of further settings come last.
pub(super) fn columns() -> Vec<&'static str> {
    static FIELDS: LazyLock<Vec<String>> = LazyLock::new(|| {
        SETTINGS
            .iter()
            .map(|setting| format!("policy.{}", setting.field))
            .collect()
    });
    let further = FIELDS
        .iter()
        .map(String::as_str)
        .filter(|field| !COLUMNS.contains(field));
    COLUMNS.iter().copied().chain(further).collect()
}

/// The value of a setting that is on or off.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Switch {
    #[value(alias = "true")]
    On,
    #[value(alias = "false")]
    Off,
}

impl Switch {
    pub(super) fn is_on(self) -> bool {
        self == Self::On
    }
}

fn flag_name(setting: &Setting) -> String {
    setting.key.replace('_', "-")
}

fn flag(setting: &'static Setting, is_new: bool) -> Arg {
    let mut help = setting.help.trim().trim_end_matches('.').to_owned();
    if !matches!(setting.default, "" | "off") {
        help += &format!(" [default: {}]", setting.default);
    }
    let parse = |text: &str| {
        setting
            .parse(text)
            .map(|_| text.to_owned())
            .ok_or_else(|| format!("expected {}", setting.expected()))
    };
    let flag = Arg::new(setting.key)
        .long(flag_name(setting))
        .help(help)
        .value_parser(parse);
    let flag = match setting.kind {
        Kind::Count(..) => flag.value_name("N"),
        Kind::Time(..) => flag.value_name("DURATION"),
        Kind::Choice(words) => flag
            .value_name(setting.key.to_uppercase())
            .value_parser(PossibleValuesParser::new(words)),
        Kind::Text(form) => flag.value_name(form),
        Kind::List(form) => flag.value_name(form).action(ArgAction::Append),
        Kind::Switch if setting.default == "on" => flag.value_name("on|off"),
        // Without `=`, `publish --retry NAME` would take the name for its value.
        Kind::Switch if setting.is_mutable => flag
            .value_name("on|off")
            .num_args(0..=1)
            .require_equals(is_new)
            .default_missing_value("on"),
        Kind::Switch => flag
            .action(ArgAction::Set)
            .num_args(0)
            .default_missing_value("on"),
    };
    match setting.scope {
        _ if ["slots", "api", "models", "stateless"].contains(&setting.key) => {
            flag.display_order(0)
        }
        Scope::Sessions if is_new => flag
            .help_heading("Sessions")
            .conflicts_with_all(["stateless", "api"]),
        Scope::Sessions => flag.help_heading("Sessions"),
        Scope::Stateless if is_new => flag
            .help_heading("Queues and routing")
            .requires("may_be_stateless"),
        Scope::All | Scope::Stateless => flag.help_heading("Queues and routing"),
    }
}

impl<const IS_NEW: bool> Flags<IS_NEW> {
    fn settings() -> impl Iterator<Item = &'static Setting> {
        SETTINGS
            .iter()
            .filter(|setting| IS_NEW || setting.is_mutable)
    }

    /// The ids of its flags.
    pub(super) fn ids() -> Vec<Id> {
        Self::settings().map(|setting| setting.key.into()).collect()
    }
}

impl<const IS_NEW: bool> Args for Flags<IS_NEW> {
    fn augment_args(command: Command) -> Command {
        let command = command.args(Self::settings().map(|setting| flag(setting, IS_NEW)));
        if !IS_NEW {
            return command;
        }
        let shared = Arg::new("shared")
            .long("shared")
            .action(ArgAction::SetTrue)
            .help_heading("Sessions");
        let help = "Let all callers of the tenant use a session whose id or name they know. Otherwise only the user who opened it can";
        command
            .arg(
                shared
                    .help(help)
                    .conflicts_with_all(["stateless", "api", "private"]),
            )
            .mut_arg("session_header", |header| header.conflicts_with("pin"))
            .mut_arg("models", |models| models.requires("may_have_api"))
            // `version create` joins both groups, because it may copy these flags.
            .group(
                ArgGroup::new("may_be_stateless")
                    .args(["stateless", "api"])
                    .multiple(true),
            )
            .group(ArgGroup::new("may_have_api").arg("api").multiple(true))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_NEW: bool> FromArgMatches for Flags<IS_NEW> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut patch = pb::VersionPolicy::default();
        for setting in Self::settings() {
            let texts = matches
                .get_many::<String>(setting.key)
                .into_iter()
                .flatten();
            (setting.set)(
                &mut patch,
                setting.parse(&Vec::from_iter(texts.cloned()).join(",")),
            );
        }
        if IS_NEW && matches.get_flag("shared") {
            if patch.session_key == "subject" {
                let text =
                    "--session-key subject gives each user a private session: omit --shared\n";
                return Err(clap::Error::raw(
                    clap::error::ErrorKind::ArgumentConflict,
                    text,
                ));
            }
            patch.private = Some(false);
        }
        Ok(Self(patch))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|flags| *self = flags)
    }
}

impl Policy {
    /// The first flag that differs from the settings of an existing version. `--slots 1` never differs.
    pub(super) fn differs_from(&self, existing: &pb::VersionPolicy) -> Option<String> {
        let comparable = |policy: &pb::VersionPolicy| pb::VersionPolicy {
            affinity: policy.affinity.to_ascii_lowercase(),
            session_header: policy.session_header.to_ascii_lowercase(),
            session_key: policy.session_key.to_ascii_lowercase(),
            models: Vec::from_iter(BTreeSet::from_iter(
                policy.models.iter().map(|name| name.trim().to_owned()),
            )),
            ..policy.clone()
        };
        let mut wanted = comparable(&self.0);
        wanted.slots *= u32::from(wanted.slots != 1);
        let mut existing = comparable(existing);
        existing.queue_ms = existing.queue_ms.or(existing.wait_ms);
        match wanted.private {
            Some(false) if existing.private() => return Some("--shared".to_owned()),
            Some(true) if existing.shared_names() => return Some("--private".to_owned()),
            _ => {}
        }
        let differs = |setting: &&Setting| {
            (setting.get)(&wanted).is_some_and(|value| Some(value) != (setting.get)(&existing))
        };
        SETTINGS
            .iter()
            .find(differs)
            .map(|setting| format!("--{}", flag_name(setting)))
    }
}

/// A flag's value as it is typed, which is also its name in the admin API; empty if it is not set.
pub(super) fn value_name(value: Option<impl ValueEnum>) -> String {
    let value = value.and_then(|value| value.to_possible_value());
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}
