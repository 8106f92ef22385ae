//! Template functions and rendering.

use std::fmt::{self, Write};

use gotmpl::{ToValue, Value};

use crate::budget::Budget;
use crate::error::TemplateError;
use crate::instrument::{GET, METHOD, PRINT, RANGE, instrument};
use crate::syntax;

/// Built-in template functions that the `gotmpl` crate runs directly. They need no budget check before they run,
/// because their result is never larger than their arguments.
const BUILTINS: [&str; 12] = [
    "and", "or", "not", "eq", "ne", "lt", "le", "gt", "ge", "len", "slice", "call",
];

/// Built-in functions that format their arguments as text.
const FORMATTERS: [&str; 6] = ["print", "println", "printf", "html", "js", "urlquery"];

/// The name under which a template's main body is registered with gotmpl.
const MAIN: &str = "";

/// The largest width or precision that gotmpl's `printf` applies.
const WIDTH_MAX: usize = 65535;

/// A template parser with a set of functions and a [`Budget`] that limits time and memory. All templates that the
/// engine parses share the functions and the budget.
pub struct Engine {
    base: gotmpl::Template,
    functions: Vec<&'static str>,
    budget: Budget,
}

impl Engine {
    /// Creates an engine with Go's built-in functions.
    ///
    /// `field` is called to evaluate a field access such as `.Name`. `display` converts a value before it is printed or
    /// formatted.
    pub fn new(
        budget: &Budget,
        field: fn(&Value, &str) -> Result<Value, String>,
        display: fn(&Value) -> Value,
    ) -> Self {
        let engine = Self {
            base: gotmpl::Template::new(MAIN),
            functions: BUILTINS.into(),
            budget: budget.clone(),
        };
        let engine = FORMATTERS
            .into_iter()
            .fold(engine, |engine, name| engine.formatter(name, display));
        let (get_budget, range_budget) = (budget.clone(), budget.clone());
        engine
            .function("index", index)
            .function(PRINT, move |args| Ok(display(split_first(args)?.0)))
            .function(GET, move |args| {
                let (value, path) = split_first(args)?;
                let mut path = path.iter().filter_map(Value::as_str);
                let value = path.try_fold(value.clone(), |value, name| field(&value, name))?;
                get_budget.charge(1, text_length(&value)).map_err(reason)?;
                Ok(value)
            })
            .function(RANGE, move |args| {
                let (value, _) = split_first(args)?;
                let iterations = value.len().or_else(|| value.as_int()?.try_into().ok());
                range_budget.charge(iterations.unwrap_or(0), 0).map_err(reason)?;
                Ok(value.clone())
            })
            .function(METHOD, |args| match split_first(args)? {
                (Value::Function(method), args) => method(args).map_err(reason),
                _ => Err("can't give argument to non-function".to_owned()),
            })
    }

    /// Sets how the built-in formatting function `name`, such as `printf`, converts its arguments.
    #[must_use]
    pub fn formatter(self, name: &'static str, display: fn(&Value) -> Value) -> Self {
        let budget = self.budget.clone();
        self.function(name, move |args| format(name, args.iter().map(display), &budget))
    }

    /// Adds a template function.
    ///
    /// Each call is charged to the engine's `Budget`, which limits time and memory. The cost is the length of the
    /// string arguments and of a string result. The result is charged only after the call, so the budget does not limit
    /// what `function` allocates.
    #[must_use]
    pub fn function(
        mut self,
        name: &'static str,
        function: impl Fn(&[Value]) -> Result<Value, String> + Send + Sync + 'static,
    ) -> Self {
        self.functions.push(name);
        self.base = self.base.func(name, move |args| {
            function(args).map_err(gotmpl::TemplateError::Exec)
        });
        self
    }

    /// Adds Swarm's template function `join SEPARATOR STRING...`. The joined string can be much larger than the
    /// arguments, so `join` checks the template's memory budget before it allocates the string.
    #[must_use]
    pub fn with_swarm_join(self) -> Self {
        let budget = self.budget.clone();
        self.function("join", move |args| {
            let strings: Option<Vec<_>> = args.iter().map(Value::as_str).collect();
            let Some([separator, parts @ ..]) = strings.as_deref() else {
                return Err(
                    "the arguments of `join` must be strings, and the first must be the separator".to_owned(),
                );
            };
            budget
                .charge(0, separator.len().saturating_mul(parts.len()))
                .map_err(reason)?;
            Ok(parts.join(separator).to_value())
        })
    }

    /// Parses a template. Fails if the syntax is invalid, a function is undefined or the budget is exhausted.
    pub fn parse(&self, text: &str) -> Result<Template, TemplateError> {
        let (body, defines) = syntax::parse(text, &self.budget)?;
        let mut inner = self.base.clone();
        let named = defines.into_iter().map(|define| (define.name, define.body));
        for (name, mut body) in named.chain([(MAIN.into(), body)]) {
            instrument(&mut body, &self.functions)?;
            inner = inner.add_parse_tree(&name, body);
        }
        Ok(Template {
            inner,
            budget: self.budget.clone(),
        })
    }
}

/// A parsed template.
pub struct Template {
    inner: gotmpl::Template,
    budget: Budget,
}

impl Template {
    /// Renders the template. Fails if an action fails, the budget is exhausted or the output exceeds `limit` bytes.
    pub fn render(&self, data: &Value, limit: usize) -> Result<String, TemplateError> {
        let mut output = Output {
            text: String::new(),
            limit,
            budget: &self.budget,
        };
        let result = self.inner.execute_template_fmt(&mut output, MAIN, data);
        self.budget.charge(0, 0)?;
        match result {
            Ok(()) => Ok(output.text),
            Err(gotmpl::TemplateError::Write) => Err(TemplateError::OutputTooLarge { limit }),
            Err(error) => Err(error.into()),
        }
    }
}

struct Output<'a> {
    text: String,
    limit: usize,
    budget: &'a Budget,
}

impl Write for Output<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.text.len() + text.len() > self.limit || self.budget.charge(1, text.len()).is_err() {
            return Err(fmt::Error);
        }
        self.text.write_str(text)
    }
}

/// Evaluates `.name` on a map. Fails if `value` is not a map or lacks the key, like Go's `missingkey=error`.
pub fn map_field(value: &Value, name: &str) -> Result<Value, String> {
    match value {
        Value::Map(map) => map.get(name).cloned().ok_or_else(|| {
            let known: Vec<_> = map.keys().map(|key| &**key).collect();
            format!("no field {name:?}; available fields: {}", known.join(", "))
        }),
        Value::Nil => Err(format!(
            "nil pointer evaluating field {name:?}; test the value with {{{{if}}}} first"
        )),
        other => Err(format!(
            "can't evaluate field {name:?} in type {}",
            other.type_name()
        )),
    }
}

/// Implements the template function `index`. A missing key yields the empty string, which is the zero value of Go's
/// `map[string]string`.
fn index(args: &[Value]) -> Result<Value, String> {
    let (value, keys) = split_first(args)?;
    keys.iter()
        .try_fold(value.clone(), |value, key| match (&value, key) {
            (Value::Map(map), Value::String(key)) if !map.contains_key(key) => Ok("".to_value()),
            _ => value.index(key).map_err(reason),
        })
}

/// Calls `name`, one of the text-formatting functions in [`FORMATTERS`]. First deducts the maximum size of the
/// function's output from `budget`.
fn format(name: &str, args: impl Iterator<Item = Value>, budget: &Budget) -> Result<Value, String> {
    let (mut values, mut bytes, mut call) = (Vec::new(), 0, name.to_owned());
    for value in args {
        // Convert maps and lists to strings, because the `gotmpl` crate cannot format them with `%s`. Then deduct the
        // argument's length from `budget`, which limits the resources that a template may use.
        let is_collection = matches!(value, Value::Map(_) | Value::List(_));
        let value = if is_collection {
            value.to_string().to_value()
        } else {
            value
        };
        budget.charge(0, text_length(&value)).map_err(reason)?;
        bytes += text_length(&value);
        call.extend([" (index . ", &values.len().to_string(), ")"]);
        values.push(value);
    }
    if let ("printf", Some(Value::String(format))) = (name, values.first()) {
        let numbers = format
            .split(|c: char| !c.is_ascii_digit())
            .filter(|digits| !digits.is_empty());
        let widest = numbers
            .map(|digits| digits.parse().unwrap_or(WIDTH_MAX))
            .max()
            .unwrap_or(0);
        let width = if format.contains('*') {
            WIDTH_MAX
        } else {
            widest.min(WIDTH_MAX)
        };
        // Estimate the maximum output size of this `printf` call. If the format string has an argument index, as in
        // `%[1]s`, each `%` directive may print any argument again. In the worst case (`% #x`), one input byte becomes
        // five output bytes.
        let repeated = if format.contains('[') { 5 * bytes } else { 0 };
        let verbs = format.matches('%').count();
        budget
            .charge(verbs, verbs.saturating_mul(width + repeated))
            .map_err(reason)?;
    }
    // gotmpl does not export its built-in functions, so call the function by executing a small template.
    let text = gotmpl::execute(&format!("{{{{{call}}}}}"), &Value::List(values.into()));
    Ok(text.map_err(reason)?.to_value())
}

fn split_first(args: &[Value]) -> Result<(&Value, &[Value]), String> {
    args.split_first().ok_or_else(|| "missing argument".to_owned())
}

fn text_length(value: &Value) -> usize {
    value.as_str().map_or(0, str::len)
}

fn reason(error: impl Into<TemplateError>) -> String {
    error.into().to_string()
}
