//! Groups the commands by task in `pontoon --help`. clap can group only options.

use clap::Command;
use std::fmt::Write as _;

const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Get started",
        &["init", "publish", "status", "sidecar", "connect"],
    ),
    ("Give access", &["key", "link", "tenant"]),
    (
        "Manage functions",
        &[
            "usage", "worker", "session", "function", "version", "apply", "catalog",
        ],
    ),
    (
        "Operate the cluster",
        &[
            "cluster", "node", "region", "group", "cert", "backup", "audit", "debug",
        ],
    ),
    ("Try it on this machine", &["dev", "call", "demo-worker"]),
    ("Set up this command", &["context", "completion"]),
];

pub(super) fn apply(command: Command) -> Command {
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let mut text = String::new();
    for (title, names) in GROUPS {
        let _infallible = writeln!(text, "{header}{title}:{header:#}");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let _infallible = writeln!(text, "  {literal}{name:<13}{literal:#}{about}");
        }
        text.push('\n');
    }
    let options = format!("{header}Options:{header:#}\n{{options}}");
    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{text}{options}{{after-help}}"
    ))
}

#[cfg(test)]
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    GROUPS
        .into_iter()
        .flat_map(|(_, names)| names.iter().copied())
}
