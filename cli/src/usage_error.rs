//! Condenses clap's usage errors to one line with the problem and any suggestion. If clap's message includes a usage
//! line, the result also points to `--help`.

/// Condenses the rendered text of a clap error to one line.
pub fn one_line(text: &str) -> String {
    let mut paragraphs = text.trim().split("\n\n").map(join_lines);
    let problem = paragraphs.next().unwrap_or_default();
    let problem = problem.strip_prefix("error: ").unwrap_or(&problem);
    let mut hints = Vec::new();
    for paragraph in paragraphs {
        if let Some(tip) = paragraph.strip_prefix("tip: ") {
            hints.push(tip.to_owned());
        } else if let Some(usage) = paragraph.strip_prefix("Usage: ") {
            hints.push(format!("see `{} --help`", command(usage)));
        }
    }
    match hints.as_slice() {
        [] => problem.to_owned(),
        hints => format!("{problem} ({})", hints.join("; ")),
    }
}

fn join_lines(paragraph: &str) -> String {
    paragraph.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Extracts the command, such as `meshctl service create`, from a usage line that also lists options and arguments.
fn command(usage: &str) -> String {
    let plain = |word: &&str| {
        word.bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte == b'-' && !word.starts_with('-'))
    };
    usage.split(' ').take_while(plain).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::Cli;

    fn error_line(words: &str) -> String {
        let words = ["meshctl"].into_iter().chain(words.split_whitespace());
        one_line(&Cli::try_parse_from(words).unwrap_err().render().to_string())
    }

    #[test]
    fn usage_errors_are_one_line_with_hints() {
        for (words, expected) in [
            (
                "service create",
                "the following required arguments were not provided: <IMAGE [COMMAND] [ARG...]>... (see `meshctl service \
                 create --help`)",
            ),
            (
                "service update --replica 2 web",
                "unexpected argument '--replica' found (a similar argument exists: '--replicas'; see `meshctl service \
                 update --help`)",
            ),
            (
                "service scale web",
                "invalid value 'web' for '<SERVICE=REPLICAS>...': invalid scale specifier 'web': expected SERVICE=REPLICAS",
            ),
            (
                "service create --mode job img",
                "invalid value 'job' for '--mode <MODE>' [possible values: replicated, global, replicated-job, \
                 global-job]",
            ),
            (
                "netwrk ls",
                "unrecognized subcommand 'netwrk' (a similar subcommand exists: 'network'; see `meshctl --help`)",
            ),
        ] {
            let line = error_line(words);
            assert!(line.starts_with(expected), "{words}: {line}");
            assert_eq!(line.lines().count(), 1, "{line}");
        }
    }
}
