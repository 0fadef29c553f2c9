//! Tests of the command-line definition.

use clap::{Command, CommandFactory as _, Parser as _};

use crate::{Arguments, setup::help};

#[test]
fn argument_definitions_are_consistent() {
    Arguments::command().debug_assert();
}

#[test]
fn every_visible_command_is_in_one_group() {
    let text = help::grouped(Arguments::command(), &Command::new("drigs"), false)
        .render_help()
        .to_string();
    for command in Arguments::command().get_subcommands() {
        let rows = text.matches(&format!("\n  {command}  ")).count();
        assert_eq!(rows, usize::from(!command.is_hide_set()), "{command}:\n{text}");
    }
}

#[test]
fn aliases_parse_like_the_released_names() {
    for (line, released, alias) in [
        ("{} 1", "inspect", "describe"),
        ("{}", "workers", "nodes"),
        ("jobs --{} 3s", "deadline", "request-timeout"),
        ("jobs --{}", "no-header", "no-headers"),
        ("submit --{} k -- true", "key", "idempotency-key"),
        ("top --{} 5", "every", "interval"),
        ("policy set --{} 5m", "ageing", "aging"),
        (
            "reservation create r --workers w1 {} 1h",
            "--from 16:00 --for",
            "--start 16:00 --duration",
        ),
        ("token create --{} 1h", "expires", "ttl"),
        ("cluster recover --data-dir d --{}", "abandon-majority", "force"),
    ] {
        let parse = |name| {
            let line = format!("drigs {}", line.replace("{}", name));
            format!("{:?}", Arguments::try_parse_from(line.split(' ')).unwrap())
        };
        assert_eq!(parse(alias), parse(released));
    }
}
