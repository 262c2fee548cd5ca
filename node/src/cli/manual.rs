//! Generates shell completions and the manual page from the clap definition.

use clap::Command;
use clap_complete::Shell;
use roff::{Roff, bold, roman};

/// The program's name.
const NAME: &str = "pontoon";

/// The completion script for `shell`.
pub(super) fn completion(shell: Shell, command: &Command) -> String {
    let mut shown = Command::new(NAME).subcommands(visible(command).cloned());
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut shown, NAME, &mut script);
    String::from_utf8(script).expect("it is made of text")
}

/// The manual page, with one line per command. The many options are left to `pontoon help`.
pub(super) fn page(command: &Command) -> String {
    let mut page = Roff::new();
    page.control("TH", ["PONTOON", "1"])
        .control("SH", ["NAME"])
        .text([roman(format!("{NAME} - {}", about(command)))])
        .control("SH", ["SYNOPSIS"])
        .text([bold(NAME), roman(" COMMAND [OPTION...]")])
        .control("SH", ["OPTIONS"])
        .text([
            bold("pontoon help COMMAND"),
            roman(" lists the options of a command."),
        ])
        .control("SH", ["COMMANDS"]);
    list(&mut page, NAME, command);
    page.render()
}

/// Adds all commands below this one, which is called `path`.
fn list(page: &mut Roff, path: &str, command: &Command) {
    for one in visible(command) {
        let path = format!("{path} {}", one.get_name());
        page.control("TP", [])
            .text([bold(&*path)])
            .text([roman(about(one))]);
        list(page, &path, one);
    }
}

/// The subcommands that are not hidden.
pub(super) fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|one| !one.is_hide_set())
}

fn about(command: &Command) -> String {
    let about = command.get_about();
    about.map(ToString::to_string).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_and_completions_omit_hidden_commands() {
        let of = |name, about| Command::new(name).about(about);
        let node = of("node", "Runs a node").subcommand(of("drain", "Drains it"));
        let leashed = of("leashed", "Is for ourselves").hide(true);
        let all = of(NAME, "Calls workers").subcommands([node, leashed]);
        let page = page(&all);
        assert!(
            page.contains("\\fBpontoon node drain\\fR\nDrains it\n"),
            "{page}"
        );
        assert!(!page.contains("leashed"), "{page}");
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = completion(shell, &all);
            assert!(script.contains("drain"), "{script}");
            assert!(!script.contains("leashed"), "{script}");
        }
    }
}
