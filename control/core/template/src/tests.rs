use proptest::prelude::*;

use crate::*;

const BUDGET: usize = 4 << 20;
const OUTPUT_MAX: usize = 64 << 10;

fn render_within(text: &str, budget: &Budget) -> Result<String, TemplateError> {
    let data = tmap! { "Name" => "web", "Labels" => tmap! { "a" => "1", "b" => "2" } };
    let engine = Engine::new(budget, map_field, Value::clone).with_swarm_join();
    engine.parse(text)?.render(&data, OUTPUT_MAX)
}

/// Renders the template `text` on a thread with a 1.5 MiB stack. This checks that rendering needs at most three
/// quarters of a tokio worker's 2 MiB stack, and leaves the rest for the caller.
fn render(text: &str) -> Result<String, TemplateError> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(1536 << 10);
        thread
            .spawn_scoped(scope, || render_within(text, &Budget::new(BUDGET)))
            .unwrap()
            .join()
            .unwrap()
    })
}

#[test]
fn go_template_constructs_render_expected_output() {
    for (text, expected) in [
        ("{{range $k, $v := .Labels}}{{$k}}={{$v}},{{end}}", "a=1,b=2,"),
        (
            r#"{{with .Labels}}{{.a}}{{$.Name}}{{end}}[{{index .Labels "z"}}]"#,
            "1web[]",
        ),
        (
            r#"{{if eq .Name "a"}}1{{else if and .Name (len .Name)}}2{{else}}3{{end}}"#,
            "2",
        ),
        ("{{or .Name .Missing}} {{(or .Labels).b}}", "web 2"),
        (
            r#"{{$x := 1}}{{range 3}}{{$x = .}}{{end}}{{$x | printf "%s-%03d" .Name}}"#,
            "web-002",
        ),
        (
            r#"{{define "a"}}<{{.}}>{{end}}{{template "a" .Name}}{{block "b" 1}}{{.}}{{end}}"#,
            "<web>1",
        ),
        (
            r#"{{"}}{{end}}\""}}{{`\`}}{{'"'}}{{/* "}} */}} {{- join "-" "a" .Name}}"#,
            r#"}}{{end}}"\34a-web"#,
        ),
    ] {
        assert_eq!(render(text).as_deref(), Ok(expected), "{text}");
    }
}

#[test]
fn invalid_syntax_is_rejected_at_parse_time() {
    for text in [
        "{{.Name",
        "{{if .Name}}a",
        "a{{end}}b",
        "a{{- else}}b",
        "{{if false}}{{nope}}{{end}}",
        r#"{{define "unused"}}{{print (nope 1)}}{{end}}"#,
    ] {
        assert!(
            matches!(render(text), Err(TemplateError::Syntax { .. })),
            "{text}"
        );
    }
}

#[test]
fn rendering_fails_if_template_is_too_expensive() {
    let large = r#"{{$x := printf "%60000d" 1}}"#;
    // Each of 40 templates calls the next one twice. The number of calls is exponential, but their depth stays far
    // below the recursion limit.
    let level = |n| {
        format!(
            r#"{{{{define "{n}"}}}}{{{{template "{0}"}}}}{{{{template "{0}"}}}}{{{{end}}}}"#,
            n + 1
        )
    };
    let fan_out: String = (0..40).map(level).collect();
    for text in [
        "{{range 1000000000}}{{end}}".to_owned(),
        "{{range 1000}}{{range 1000}}{{range 1000}}{{end}}{{end}}{{end}}".to_owned(),
        format!(
            "{{{{range 1000}}}}{{{{$_ := and{}}}}}{{{{end}}}}",
            " 1".repeat(1000)
        ),
        fan_out + r#"{{define "40"}}{{end}}{{template "0"}}"#,
        r#"{{$x := "a"}}{{range 64}}{{$x = print $x $x}}{{end}}"#.to_owned(),
        r#"{{$x := "\\"}}{{range 64}}{{$x = js $x}}{{end}}"#.to_owned(),
        format!(r#"{{{{$_ := printf "{}"}}}}"#, "%999999999d".repeat(100)),
        format!(r#"{{{{$_ := printf "{}" 65535 1}}}}"#, "%[1]*[2]d".repeat(100)),
        format!(r#"{large}{{{{$_ := printf "{}" $x}}}}"#, "%[1].0s".repeat(100)),
        format!("{large}{{{{$_ := join $x{}}}}}", r#" """#.repeat(100)),
        format!("{large}{{{{range 1000}}}}{{{{$_ := eq $x $x}}}}{{{{end}}}}"),
        "{{1}}".repeat(20_000),
        format!(r#"{{{{print ''' "'}}}}"{}}}}}"#, " 1".repeat(20_000)),
    ] {
        assert_eq!(render(&text), Err(TemplateError::TooExpensive), "{text:.100}");
    }
}

#[test]
fn rendering_fails_when_output_exceeds_size_limit() {
    for text in [
        r#"{{printf "%999999999d" 1}}.."#,
        "{{range 5000}}more than 14 bytes{{end}}",
    ] {
        assert_eq!(
            render(text),
            Err(TemplateError::OutputTooLarge { limit: OUTPUT_MAX }),
            "{text}"
        );
    }
}

#[test]
fn deep_templates_do_not_overflow_the_stack() {
    let chain = |length| format!("{{{{if 0}}}}{}{{{{end}}}}", "{{else if 0}}".repeat(length));
    let parentheses = |depth| format!("{{{{$_ := {}1{}}}}}", "(print ".repeat(depth), ")".repeat(depth));
    let blocks = |depth, body: &str| "{{range 1}}".repeat(depth) + body + &"{{end}}".repeat(depth);
    let recursive = |body: &str| format!(r#"{{{{define "a"}}}}{body}{{{{end}}}}{{{{template "a"}}}}"#);
    for (text, reason) in [
        (chain(100_000), "nested more than 64 levels deep"),
        (parentheses(1500), "nesting depth exceeded"),
        (blocks(1500, ""), "nested more than 64 levels deep"),
        (blocks(32, &chain(32)), "nested more than 64 levels deep"),
        (blocks(64, &parentheses(1500)), "nesting depth exceeded"),
        (
            recursive(r#"{{template "a"}}{{template "a"}}"#),
            "recursion limit",
        ),
        (
            recursive(&(parentheses(97) + &blocks(32, r#"{{template "a"}}"#))),
            "recursion limit",
        ),
    ] {
        let error = render(&text).unwrap_err().to_string();
        assert!(error.contains(reason), "{text:.100}: {error}");
    }
    assert_eq!(render(&chain(63).repeat(5)).as_deref(), Ok(""));
}

#[test]
fn limit_on_rendering_work_is_shared_between_templates() {
    let (budget, text) = (Budget::new(BUDGET), "{{range 10000}}{{end}}");
    assert_eq!(render_within(text, &budget).as_deref(), Ok(""));
    assert_eq!(render_within(text, &budget), Err(TemplateError::TooExpensive));
}

proptest! {
    #[test]
    fn random_template_actions_do_not_cause_a_panic(
        actions in prop::collection::vec(
            r#"(if|else|end|range|with|define|block|template|printf|slice|index|\.Name|\$x|:=|0x|1|é|"a"|"%|[-()|.,'"`\\ ]){0,6}"#,
            1..4,
        )
    ) {
        let text = format!("{{{{{}}}}}", actions.join("}}{{"));
        let _ = render_within(&text, &Budget::new(BUDGET));
    }
}
