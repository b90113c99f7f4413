//! The layout of `bbctl --help`, because clap cannot group commands.

use clap::Subcommand;

const GROUPS: [(&str, &[&str]); 5] = [
    ("Stage data", &["keep", "prestage", "sync", "purge", "pin", "unpin", "frag-stat", "ops"]),
    (
        "Work with files",
        &["ls", "stat", "cat", "cp", "mv", "rm", "mkdir", "scratch", "tree", "data"],
    ),
    ("Run programs", &["run", "adhoc", "trace"]),
    ("Copy between tiers", &["transfer", "tiers", "dataset", "mover"]),
    ("Check usage, limits and settings", &["df", "job", "quota", "qos", "settings"]),
];

/// The end of a command's help.
pub fn example(arguments: &str) -> String {
    format!("Example:\n  bbctl {arguments}")
}

/// The help of `bbctl` itself, with clap's placeholders.
pub fn template<C: Subcommand>() -> String {
    let all = C::augment_subcommands(clap::Command::new("bbctl"));
    let mut lines = vec!["{about-with-newline}\n{usage-heading} {usage}".to_owned()];
    for (title, names) in GROUPS {
        lines.push(format!("\n{title}:"));
        for command in names.iter().filter_map(|name| all.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            lines.push(format!("  {:<9}  {about}", command.get_name()));
        }
    }
    lines.push("\n`bbctl help COMMAND` shows the options of a command, and an example.".to_owned());
    lines.push("\nOptions:\n{options}".to_owned());
    lines.join("\n")
}
