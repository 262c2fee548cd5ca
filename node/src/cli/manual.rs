//! What shells and man(1) are told of the command line, made from its definition.

use clap::Command;
use clap_complete::Shell;
use roff::{Roff, bold, roman};

/// The program's name.
const NAME: &str = "pontoon";

/// The script with which a shell completes the command.
pub(super) fn completion(shell: Shell, command: &Command) -> String {
    let mut shown = Command::new(NAME).subcommands(visible(command).cloned());
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut shown, NAME, &mut script);
    String::from_utf8(script).expect("it is made of text")
}

/// The manual page: each command with a line. Their options are many, and `pontoon help` has them.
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

/// The commands that people are told of.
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
    fn people_are_told_of_each_command_that_is_not_hidden() {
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
