//! Generates the CLI and configuration reference from the definitions, and checks that the pages
//! under `docs/reference` are current.

use std::collections::BTreeMap;
use std::fmt::Write;

use clap::{Arg, Command};
use zmesh::config::Settings;
use zmesh_testkit::generated::assert_current;

use super::help::{SHARED, TASKS, is_shared};

const TABLE_HEAD: &str = "| Argument | Description |\n|---|---|\n";

const CLI_INTRODUCTION: &str = "# Command line

`zmesh COMMAND -h` prints a summary with examples, and `--help` the descriptions on this page. Exit codes are in
[Errors](errors.md). Every command has the [global options](#global-options), and every command that contacts a running node
has those for the [connection](#connection).

| Task | Commands |
|---|---|
";

/// The command that first described each argument, by the argument's row.
type Described = BTreeMap<String, String>;

#[test]
fn cli_reference_is_current() {
    let zmesh = built();
    let mut page = CLI_INTRODUCTION.to_owned();
    for (task, names) in TASKS {
        let links = Vec::from_iter(names.iter().map(|name| link(&format!("zmesh {name}"))));
        writeln!(page, "| {task} | {} |", links.join(", ")).unwrap();
    }
    let peers = zmesh.find_subcommand("peers").unwrap();
    for heading in SHARED {
        let args = peers.get_arguments().filter(|arg| arg.get_help_heading() == Some(heading));
        write!(page, "\n## {heading}\n\n{TABLE_HEAD}{}", String::from_iter(args.map(row))).unwrap();
    }
    let mut described = Described::new();
    for name in TASKS.iter().flat_map(|(_, names)| *names) {
        describe(zmesh.find_subcommand(name).unwrap(), &zmesh, &mut described, &mut page);
    }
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

fn describe(command: &Command, zmesh: &Command, described: &mut Described, page: &mut String) {
    let about = command.get_long_about().or_else(|| command.get_about()).unwrap();
    let name = command.get_bin_name().unwrap();
    let level = if name.split(' ').count() == 2 { "##" } else { "###" };
    write!(page, "\n{level} {name}\n\n").unwrap();
    let usage = command.clone().render_usage().to_string().replace(" [OPTIONS]", "");
    let operands = usage.lines().next().unwrap().split_once(name).unwrap().1.trim();
    if !["", "<COMMAND>"].contains(&operands) {
        write!(page, "`{operands}`: ").unwrap();
    }
    writeln!(page, "{about}.").unwrap();

    let settings = Settings::KEYS
        .iter()
        .flat_map(|(group, keys)| keys.iter().map(|key| setting(zmesh, group, key)));
    let settings: Vec<_> = settings.map(Arg::get_help).collect();
    let own = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && arg.get_id() != "help" && !is_shared(arg));
    let (settings, own): (Vec<_>, Vec<_>) = own.partition(|arg| settings.contains(&arg.get_help()));
    *page += &arguments(name, &own, described);
    if !settings.is_empty() {
        *page += "\nAccepts every [setting](configuration.md) as a flag.\n";
    }
    // The first paragraph has the examples.
    if let Some((_, notes)) = command.get_after_long_help().unwrap().to_string().split_once("\n\n")
    {
        write!(page, "\n```text\n{notes}\n```\n").unwrap();
    }
    visible(command).for_each(|inner| describe(inner, zmesh, described, page));
}

/// Returns a table of the arguments that are new, and links to the others.
fn arguments(command: &str, args: &[&Arg], described: &mut Described) -> String {
    let mut rows = String::new();
    let mut known = BTreeMap::<String, Vec<String>>::new();
    for arg in args.iter().filter(|arg| !is_plain_name(arg)) {
        let first = described.entry(row(arg)).or_insert_with(|| command.to_owned());
        if first == command {
            rows += &row(arg);
        } else {
            let name = arg.get_long().map_or_else(|| arg.to_string(), |long| format!("--{long}"));
            known.entry(link(first)).or_default().push(format!("`{name}`"));
        }
    }
    let mut text = if rows.is_empty() { rows } else { format!("\n{TABLE_HEAD}{rows}") };
    let known = known.iter().map(|(first, names)| format!("{} as in {first}", names.join(", ")));
    if known.len() > 0 {
        write!(text, "\nAccepts {}.\n", Vec::from_iter(known).join("; ")).unwrap();
    }
    text
}

/// Whether the description, such as "Topic name.", adds nothing to the usage.
fn is_plain_name(arg: &Arg) -> bool {
    arg.is_positional() && help(arg).ends_with(" name.") && help(arg).split(' ').count() <= 3
}

fn link(command: &str) -> String {
    format!("[`{}`](#{})", command.trim_start_matches("zmesh "), command.replace(' ', "-"))
}

fn row(arg: &Arg) -> String {
    format!("| {} | {} |\n", usage(arg), help(arg))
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
