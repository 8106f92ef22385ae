//! Prints lists of objects as a table, or in the format selected by `--quiet` or `--format`.

use std::sync::Arc;

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_template::ToValue;
use serde_json::{Map, Value};

use super::Output;
use super::table;
use super::template::{Template, go_value};
use super::text::printable;
use crate::error::CliError;

/// Flags that the list commands share.
#[derive(Debug, Clone, Default, Args)]
pub struct ListArgs {
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.ID}}: {{.Name}}'
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<String>,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Filter output based on conditions provided (can be repeated)
    #[arg(short, long = "filter", value_name = "KEY=VALUE", value_parser = key_value)]
    pub filters: Vec<(String, String)>,
}

/// Parses a `--filter` value of the form `KEY=VALUE`. Trims both parts and converts the key to lowercase.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.trim().to_lowercase(), value.trim().to_owned())),
        _ => Err(format!(
            "invalid argument {text:?}: expected KEY=VALUE, such as name=web"
        )),
    }
}

impl ListArgs {
    /// Converts the `--filter` flags to API filters.
    pub fn filters(&self) -> Filters {
        let mut filters = Filters::default();
        for (name, value) in &self.filters {
            filters.add(name, value);
        }
        filters
    }
}

impl ListArgs {
    /// Formats an image for a listing. The default table shows the build, and templates get the name as in Docker.
    pub fn image(&self, image: &str) -> String {
        match (self.no_trunc, &self.format) {
            (true, _) => image.to_owned(),
            (false, None) => super::text::image_build(image),
            (false, Some(_)) => super::text::short_image(image).to_owned(),
        }
    }

    /// Returns whether the output is a table, which means that `--quiet` is unset and `--format` is unset or selects a
    /// table.
    pub fn is_table(&self) -> bool {
        let format = self.format.as_deref().unwrap_or_default();
        !self.quiet && (matches!(format, "" | "table") || format.starts_with("table "))
    }
}

/// The rows of a list command, with the field and column definitions needed to print them.
pub struct Listing<'a> {
    /// The fields of a row. Each pair holds the field's name in `--format` templates and its column heading. `--quiet`
    /// prints only the first field.
    pub fields: &'static [(&'static str, &'static str)],
    /// The names of the fields in the default table.
    pub columns: &'a [&'static str],
    pub rows: Vec<Row>,
}

/// One row of a [`Listing`], with a value for each field.
pub struct Row {
    cells: Map<String, Value>,
    /// The labels that `{{.Label "KEY"}}` reads, if the listed objects have labels.
    labels: Option<mesh_api::engine::Map>,
}

impl Row {
    /// Creates a row from one cell per field, in the order of `fields`. Control characters are replaced with spaces.
    pub fn new<const N: usize>(fields: &[(&'static str, &'static str)], cells: [String; N]) -> Self {
        let named = fields.iter().map(|(field, _)| (*field).to_owned());
        Self {
            cells: named
                .zip(cells.map(|cell| Value::String(printable(&cell))))
                .collect(),
            labels: None,
        }
    }

    /// Makes `labels` available to templates as `{{.Label "KEY"}}`.
    pub fn with_labels(self, labels: mesh_api::engine::Map) -> Self {
        Self {
            labels: Some(labels),
            ..self
        }
    }

    /// Sets `field` to a boolean instead of text, so that a template can test the field with `{{if}}`.
    pub fn with_flag(mut self, field: &str, flag: bool) -> Self {
        self.cells.insert(field.to_owned(), flag.into());
        self
    }

    fn render(self, template: &Template) -> Result<String, CliError> {
        let label = self
            .labels
            .map(|labels| move |key: &str| printable(labels.get(key).map_or("", String::as_str)));
        render(template, &self.cells, label)
    }

    fn cell(&self, field: &str) -> String {
        self.cells
            .get(field)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    }
}

impl Listing<'_> {
    /// Prints the list in the format selected by `--quiet` and `--format`. Only the default table is fitted to the
    /// terminal.
    pub fn show(self, args: &ListArgs, output: &mut Output) -> Result<(), CliError> {
        match args.format.as_deref() {
            None | Some("table") if args.quiet => self.show_quiet(output),
            None if !args.no_trunc => Ok(output.raw(&table::fit(self.cells(), output.width))?),
            None | Some("table" | "") => Ok(output.raw(&table::render(self.cells()))?),
            Some("json") => self.show_json(output),
            Some(format) => match format.strip_prefix("table ") {
                Some(template) => self.show_columns(template, output),
                None => self.show_lines(format, output),
            },
        }
    }

    fn show_quiet(self, output: &mut Output) -> Result<(), CliError> {
        let id = self.fields.first().map_or_default(|(field, _)| *field);
        for row in &self.rows {
            output.line(&row.cell(id))?;
        }
        Ok(())
    }

    /// Returns the header and the rows of the default table.
    fn cells(&self) -> Vec<Vec<String>> {
        let heading = |column: &&str| {
            let found = self.fields.iter().find(|(field, _)| field == column);
            found.map_or_default(|(_, heading)| (*heading).to_owned())
        };
        let header = self.columns.iter().map(heading).collect();
        let rows = self
            .rows
            .iter()
            .map(|row| self.columns.iter().map(|column| row.cell(column)).collect());
        std::iter::once(header).chain(rows).collect()
    }

    fn show_json(self, output: &mut Output) -> Result<(), CliError> {
        for row in self.rows {
            // Escape `<`, `>` and `&` as Go's JSON encoder does, so that the output matches Docker's.
            let json = Value::Object(row.cells).to_string();
            output.line(
                &json
                    .replace('<', "\\u003c")
                    .replace('>', "\\u003e")
                    .replace('&', "\\u0026"),
            )?;
        }
        Ok(())
    }

    fn show_lines(self, format: &str, output: &mut Output) -> Result<(), CliError> {
        let template = Template::parse(format)?;
        for row in self.rows {
            output.line(&row.render(&template)?)?;
        }
        Ok(())
    }

    fn show_columns(self, template: &str, output: &mut Output) -> Result<(), CliError> {
        let headings = self
            .fields
            .iter()
            .map(|(field, heading)| ((*field).to_owned(), (*heading).into()));
        // As in Docker, the heading of the label `com.example.cost-center` is `cost center`.
        let label = |key: &str| key.rsplit('.').next().unwrap_or(key).replace(['-', '_'], " ");
        let mut lines = vec![render(
            &Template::parse_header(template)?,
            &headings.collect(),
            Some(label),
        )?];
        let template = Template::parse(template)?;
        for row in self.rows {
            lines.push(row.render(&template)?);
        }
        let rows = lines
            .iter()
            .map(|line| line.split('\t').map(str::to_owned).collect());
        Ok(output.raw(&table::render(rows))?)
    }
}

/// Renders a row or the header with `template`. The function `label` is called to evaluate `{{.Label "KEY"}}` in the
/// template.
fn render(
    template: &Template,
    cells: &Map<String, Value>,
    label: Option<impl Fn(&str) -> String + Send + Sync + 'static>,
) -> Result<String, CliError> {
    let method = label.map(|label| {
        mesh_template::Value::Function(Arc::new(move |args| {
            Ok(label(args.first().and_then(|key| key.as_str()).unwrap_or_default()).to_value())
        }))
    });
    let fields = cells
        .iter()
        .map(|(name, cell)| (name.as_str(), go_value::untyped(cell)));
    template.render(&go_value::map(
        fields.chain(method.map(|method| ("Label", method))),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::captured;

    const FIELDS: &[(&str, &str)] = &[("ID", "ID"), ("Name", "NAME"), ("Desired", "DESIRED STATE")];

    fn shown(args: &ListArgs) -> String {
        let rows = vec![
            Row::new(FIELDS, ["a".to_owned(), "web".to_owned(), "Running".to_owned()]),
            Row::new(FIELDS, ["b".to_owned(), "db".to_owned(), "Shutdown".to_owned()]),
        ];
        let listing = Listing {
            fields: FIELDS,
            columns: &["Name", "Desired"],
            rows,
        };
        captured(|output| listing.show(args, output))
    }

    fn format(text: &str) -> ListArgs {
        ListArgs {
            format: Some(text.to_owned()),
            ..ListArgs::default()
        }
    }

    #[test]
    fn list_can_be_printed_as_table_as_ids_as_json_or_with_template() {
        for (args, text) in [
            (
                ListArgs::default(),
                "NAME      DESIRED STATE\nweb       Running\ndb        Shutdown\n",
            ),
            (
                ListArgs {
                    quiet: true,
                    ..ListArgs::default()
                },
                "a\nb\n",
            ),
            (
                format("json"),
                "{\"Desired\":\"Running\",\"ID\":\"a\",\"Name\":\"web\"}\n{\"Desired\":\"Shutdown\",\"ID\":\"b\",\"Name\":\"db\"}\n",
            ),
            (format("{{.ID}}={{.Name}}"), "a=web\nb=db\n"),
            (
                format(r"table {{.ID}}\t{{upper .Desired}}"),
                "ID        DESIRED STATE\na         RUNNING\nb         SHUTDOWN\n",
            ),
        ] {
            assert_eq!(shown(&args), text);
        }
        assert!(shown(&format("{{.Nope}}")).contains("no field \"Nope\""));
    }

    #[test]
    fn table_cells_contain_no_control_characters() {
        let row = Row::new(
            FIELDS,
            ["a".to_owned(), "web\n\x1b[1mb".to_owned(), "Running".to_owned()],
        );
        let listing = Listing {
            fields: FIELDS,
            columns: &["ID", "Name"],
            rows: vec![row],
        };
        let text = captured(|output| listing.show(&ListArgs::default(), output));
        assert_eq!(text, "ID        NAME\na         web  [1mb\n");
    }

    #[test]
    fn filter_argument_is_split_into_key_and_value() {
        assert_eq!(key_value("Name=a=b"), Ok(("name".to_owned(), "a=b".to_owned())));
        assert!(key_value("name").is_err());
        assert!(key_value("=x").is_err());
    }
}
