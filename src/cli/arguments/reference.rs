//! Generates the CLI and configuration reference from the definitions, and checks that the pages
//! under `docs/reference` are current.

use std::fmt::Write;

use clap::{Arg, Command};
use zmesh::config::Settings;
use zmesh_testkit::generated::assert_current;

/// Option groups that many commands share. The CLI page lists them only once.
const SHARED: [&str; 2] = ["Global options", "Connection"];

#[test]
fn cli_reference_is_current() {
    let zmesh = built();
    let mut page = "# Command line\n\n`zmesh COMMAND --help` prints the same descriptions. Exit codes are in [Errors](errors.md).\n\n".to_owned();
    page += "| Command | Purpose |\n|---|---|\n";
    for command in visible(&zmesh) {
        let name = command.get_name();
        let about = command.get_about().unwrap().to_string();
        writeln!(page, "| [`{name}`](#zmesh-{name}) | {} |", escape(&about)).unwrap();
    }
    let peers = zmesh.find_subcommand("peers").unwrap();
    for heading in SHARED {
        let args = peers.get_arguments().filter(|arg| arg.get_help_heading() == Some(heading));
        write!(page, "\n## {heading}\n\n{}", table(args)).unwrap();
    }
    visible(&zmesh).for_each(|command| describe(command, "##", &zmesh, &mut page));
    assert_current("docs/reference/cli.md", &page);
}

#[test]
fn configuration_reference_is_current() {
    let zmesh = built();
    let mut page = "# Configuration\n\nEach setting is a key in the TOML file, a flag of `zmesh serve` and an environment variable.\n[Configure](../operating/configure.md) explains how they combine.\n".to_owned();
    for (group, keys) in Settings::KEYS {
        write!(
            page,
            "\n## `[{group}]`\n\n| Key | Flag and variable | Description |\n|---|---|---|\n"
        )
        .unwrap();
        for key in *keys {
            let arg = setting(&zmesh, group, key);
            writeln!(page, "| `{key}` | {} | {} |", usage(arg), help(arg)).unwrap();
        }
    }
    assert_current("docs/reference/configuration.md", &page);
}

fn built() -> Command {
    let mut zmesh = crate::cli::command();
    zmesh.build();
    zmesh
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set())
}

/// Returns the flag of a setting. The flag's id is the key, prefixed with the group name if keys
/// would collide.
fn setting<'a>(zmesh: &'a Command, group: &str, key: &str) -> &'a Arg {
    let serve = zmesh.find_subcommand("serve").unwrap();
    let find = |id: &str| serve.get_arguments().find(|arg| arg.get_id() == id);
    find(&format!("{group}_{key}")).or_else(|| find(key)).expect(key)
}

fn describe(command: &Command, level: &str, zmesh: &Command, page: &mut String) {
    let about = command.get_long_about().or_else(|| command.get_about()).unwrap().to_string();
    let name = command.get_bin_name().unwrap();
    let usage = command.clone().render_usage();
    write!(page, "\n{level} {name}\n\n{about}\n\n```text\n{usage}\n```\n").unwrap();
    let settings = Settings::KEYS
        .iter()
        .flat_map(|(group, keys)| keys.iter().map(|key| setting(zmesh, group, key)));
    let settings: Vec<_> = settings.map(Arg::get_help).collect();
    let is_shared = |arg: &Arg| arg.get_help_heading().is_some_and(|it| SHARED.contains(&it));
    let own = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && arg.get_id() != "help" && !is_shared(arg));
    let (settings, own): (Vec<_>, Vec<_>) = own.partition(|arg| settings.contains(&arg.get_help()));
    if !own.is_empty() {
        write!(page, "\n{}", table(own.into_iter())).unwrap();
    }
    if command.get_arguments().any(|arg| arg.get_help_heading() == Some("Connection")) {
        *page += "\nAccepts the [connection options](#connection).\n";
    }
    if !settings.is_empty() {
        *page += "\nAccepts every [setting](configuration.md) as a flag.\n";
    }
    if let Some(after) = command.get_after_long_help().or_else(|| command.get_after_help()) {
        write!(page, "\n```text\n{after}\n```\n").unwrap();
    }
    visible(command).for_each(|inner| describe(inner, "###", zmesh, page));
}

fn table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let rows = args.map(|arg| format!("| {} | {} |\n", usage(arg), help(arg)));
    "| Argument | Description |\n|---|---|\n".to_owned() + &rows.collect::<String>()
}

fn usage(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let variable = arg.get_env().map(|name| format!("<br>`{}`", name.display()));
    format!("`{short}{}`{}", arg.to_string().replace('|', "\\|"), variable.unwrap_or_default())
}

fn help(arg: &Arg) -> String {
    let help = arg.get_long_help().or_else(|| arg.get_help());
    let mut text = help.unwrap_or_else(|| panic!("{arg} has no help")).to_string();
    if !text.ends_with('.') {
        text.push('.');
    }
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<_> =
            values.iter().filter(|it| !it.is_hide_set()).map(|it| it.get_name()).collect();
        if !values.is_empty() {
            write!(text, " One of `{}`.", values.join("`, `")).unwrap();
        }
        if let [default, ..] = arg.get_default_values() {
            write!(text, " Default: `{}`.", default.display()).unwrap();
        }
    }
    escape(&text)
}

/// Makes help text fit into a table cell.
fn escape(text: &str) -> String {
    let prose = |text: &str| text.replace('<', "&lt;").replace('*', "\\*");
    let parts = text
        .split('`')
        .enumerate()
        .map(|(at, part)| if at % 2 == 0 { prose(part) } else { part.to_owned() });
    parts.collect::<Vec<_>>().join("`").replace('|', "\\|").replace("\n\n", " ").replace('\n', " ")
}
