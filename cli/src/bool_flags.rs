//! Lets every boolean flag take a value, such as `--force=false`, as in Docker's CLI.

use std::any::TypeId;
use std::ffi::OsString;

use clap::builder::BoolishValueParser;
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Command, Parser};

/// Parses a command line. Fails with a usage error, the help text or the version.
pub fn parse<P: Parser>(line: impl IntoIterator<Item = impl Into<OsString>>) -> Result<P, clap::Error> {
    let line: Vec<OsString> = line.into_iter().map(Into::into).collect();
    match with_values(P::command()).try_get_matches_from(&line) {
        Ok(mut matches) => P::from_arg_matches_mut(&mut matches),
        // Prefer the text of the unchanged command, which shows the flags without `[=<BOOL>]`.
        Err(error) => Err(match P::command().try_get_matches_from(&line) {
            Err(plain) if plain.kind() == error.kind() && error.kind() != ErrorKind::ValueValidation => plain,
            _ => error,
        }),
    }
}

fn with_values(command: Command) -> Command {
    command.mut_args(with_value).mut_subcommands(with_values)
}

fn with_value(mut flag: Arg) -> Arg {
    if matches!(flag.get_action(), ArgAction::SetTrue) && !flag.is_require_equals_set() {
        flag = flag
            .action(ArgAction::Set)
            .value_name("BOOL")
            .num_args(0..=1)
            .require_equals(true);
        flag = flag.default_value("false").default_missing_value("true");
    } else if flag.get_value_parser().type_id() != TypeId::of::<bool>() {
        return flag;
    }
    // A repeated flag takes its last value.
    let id = flag.get_id().clone();
    flag.value_parser(BoolishValueParser::new()).overrides_with(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[arg(short, long)]
        force: bool,
        #[arg(short)]
        quiet: bool,
        #[arg(trailing_var_arg = true)]
        command: Vec<String>,
    }

    #[test]
    fn boolean_flag_takes_only_attached_value() {
        for (line, force, quiet, command) in [
            ("x --force=false", false, false, ""),
            ("x --force=1 -q=F", true, false, ""),
            ("x -fq false", true, true, "false"),
            ("x -qf=false", false, true, ""),
            ("x -f --force=False", false, false, ""),
            ("x rm --force=true", false, false, "rm --force=true"),
        ] {
            let parsed: Line = parse(line.split(' ')).unwrap();
            assert_eq!(
                (parsed.force, parsed.quiet, &*parsed.command.join(" ")),
                (force, quiet, command),
                "{line}"
            );
        }
        assert_eq!(
            parse::<Line>(["x", "--force=maybe"]).unwrap_err().kind(),
            ErrorKind::ValueValidation
        );
        assert!(
            !parse::<Line>(["x", "--help"])
                .unwrap_err()
                .to_string()
                .contains("BOOL")
        );
    }
}
