//! Formats tables as Docker does. Each column is three spaces wider than its widest cell, and at least ten characters
//! wide. The last column is not padded.
//!
//! [`fit`] narrows a table that would be too wide. It never cuts an error or a name that the user chose.

use super::text::{ellipsis, printable};

/// Number of characters that a line of a default table may have, unless the terminal is wider.
pub const WIDTH: usize = 120;

/// The spacing of columns, in characters.
#[derive(Clone, Copy)]
struct Spacing {
    /// Minimum number of spaces between columns.
    padding: usize,
    /// Minimum width of a column, including padding.
    min_width: usize,
}

const DOCKER: Spacing = Spacing {
    padding: 3,
    min_width: 10,
};
const NARROW: Spacing = Spacing {
    padding: 2,
    min_width: 0,
};

/// The headings of the columns with messages or lists. [`fit`] can print such a cell below its row.
const MOVABLE: &[&str] = &[
    "DESCRIPTION",
    "ERROR",
    "IMAGES",
    "LAST RUN",
    "OPTIONS",
    "OUTCOMES",
    "PORTS",
    "PROBLEMS",
    "STATUS",
    "TASKS",
];
/// Maximum number of characters of a cell that is neither shortened nor moved.
const SHORT_CELL: usize = 8;
/// The indentation of a cell that is printed below its row.
const INDENT: &str = "    ";
/// Number of characters in the ID of a task or node.
const ID_LENGTH: usize = 25;

/// Formats rows as a table with aligned columns. The first row is the header. Control characters become spaces.
pub fn render(rows: impl IntoIterator<Item = Vec<String>>) -> String {
    lines(&Vec::from_iter(rows), DOCKER).collect()
}

/// Formats rows like [`render`], and tries to keep each line within `width` characters.
///
/// A table that is too wide gets less padding. Then commands, images and the IDs at the end of task names are
/// [shortened](shorten). If that is not enough, the longest [`MOVABLE`] cells are printed in full below their rows.
pub fn fit(rows: impl IntoIterator<Item = Vec<String>>, width: usize) -> String {
    let mut rows = Vec::from_iter(rows);
    if total_width(&rows, DOCKER) <= width {
        return render(rows);
    }
    let header = rows[0].clone();
    let mut shortest = rows.clone();
    for (column, heading) in header.iter().enumerate() {
        shorten_column(&mut shortest, column, heading, 0);
    }
    let mut below = vec![String::new(); rows.len()];
    let mut moved = Vec::new();
    while total_width(&shortest, NARROW) > width {
        let movable = (0..header.len()).filter(|column| MOVABLE.contains(&header[*column].as_str()));
        let widest = movable.map(|column| (widest(&shortest, column), column)).max();
        let Some((length, column)) = widest.filter(|(length, _)| *length > SHORT_CELL) else {
            break;
        };
        for (row, cells) in shortest
            .iter_mut()
            .enumerate()
            .filter(|(_, cells)| count(&cells[column]) == length)
        {
            cells[column].clear();
            moved.push((column, row));
        }
    }
    moved.sort_unstable();
    for (column, row) in moved {
        let cell = std::mem::take(&mut rows[row][column]);
        below[row] += &wrap(&format!("{}: {}", header[column], printable(&cell)), width);
    }
    let mut columns: Vec<_> = header.iter().enumerate().collect();
    // The end of a task's name is cut last, because other commands accept the name.
    columns.sort_by_key(|(_, heading)| (*heading != "COMMAND", *heading != "IMAGE"));
    for (column, heading) in columns {
        let excess = total_width(&rows, NARROW).saturating_sub(width);
        let length = widest(&rows, column)
            .saturating_sub(excess)
            .max(widest(&shortest, column));
        shorten_column(&mut rows, column, heading, length);
    }
    lines(&rows, NARROW)
        .zip(below)
        .map(|(line, below)| line + &below)
        .collect()
}

fn shorten_column(rows: &mut [Vec<String>], column: usize, heading: &str, length: usize) {
    for cell in rows.iter_mut().skip(1).filter_map(|row| row.get_mut(column)) {
        *cell = shorten(heading, cell, length);
    }
}

/// Shortens a cell of the column `heading` towards `length` characters, as far as the cell stays recognisable.
fn shorten(heading: &str, cell: &str, length: usize) -> String {
    match heading {
        _ if count(cell) <= length => cell.to_owned(),
        "COMMAND" | "BACKEND ADDRESSES" => ellipsis(cell, length.max(SHORT_CELL)),
        "IMAGE" => shorten_image(cell, length),
        _ => {
            // The name of a global service's task ends with two IDs: the node's and the task's.
            let is_id =
                |part: &&str| part.len() == ID_LENGTH && part.bytes().all(|it| it.is_ascii_alphanumeric());
            let ids = cell.split('.').skip(1).filter(is_id).count();
            let kept = count(cell) - ids * (ID_LENGTH + 1) + count(".abcd…");
            if cell.rsplit('.').take(ids).all(|part| is_id(&part)) {
                ellipsis(cell, length.max(kept))
            } else {
                cell.to_owned()
            }
        }
    }
}

/// Removes the registry and the path of an image, and then its digest, until the image has at most `length` characters.
fn shorten_image(image: &str, length: usize) -> String {
    let name = match image.rsplit_once('/') {
        Some((path, name)) if count(path) > 1 => format!("…/{name}"),
        _ => image.to_owned(),
    };
    match name.split_once('@') {
        Some((tagged, _)) => ellipsis(&name, length.max(count(tagged) + count("@abcd…"))),
        None => name,
    }
}

/// Breaks `text` at spaces into indented lines of at most `width` characters. A longer word gets a line of its own.
fn wrap(text: &str, width: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if count(line) + 1 + count(word) <= width => line.extend([" ", word]),
            _ => lines.push(format!("{INDENT}{word}")),
        }
    }
    lines.join("\n") + "\n"
}

fn lines(rows: &[Vec<String>], spacing: Spacing) -> impl Iterator<Item = String> {
    let widths = widths(rows, spacing);
    rows.iter().map(move |row| {
        let mut line = String::new();
        for (column, cell) in row.iter().enumerate() {
            line.push_str(&printable(cell));
            if column + 1 < row.len() {
                line.extend(std::iter::repeat_n(
                    ' ',
                    widths[column].saturating_sub(count(cell)),
                ));
            }
        }
        line + "\n"
    })
}

/// Returns the width of each column, including padding.
fn widths(rows: &[Vec<String>], spacing: Spacing) -> Vec<usize> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column| match widest(rows, column) {
        length if column + 1 == columns => length,
        length => (length + spacing.padding).max(spacing.min_width),
    };
    (0..columns).map(width).collect()
}

fn total_width(rows: &[Vec<String>], spacing: Spacing) -> usize {
    widths(rows, spacing).iter().sum()
}

fn widest(rows: &[Vec<String>], column: usize) -> usize {
    rows.iter()
        .filter_map(|row| row.get(column))
        .map(|cell| count(cell))
        .max()
        .unwrap_or(0)
}

fn count(text: &str) -> usize {
    text.chars().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_cannot_forge_rows() {
        assert_eq!(render([vec!["sh\nroot\x1b[A".to_owned()]]), "sh root [A\n");
    }

    /// Fits a table whose cells are separated by `|`, and removes the spaces at the ends of the lines.
    fn fitted(rows: &[&str], width: usize) -> Vec<String> {
        let text = fit(
            rows.iter().map(|row| row.split('|').map(str::to_owned).collect()),
            width,
        );
        text.lines().map(|line| line.trim_end().to_owned()).collect()
    }

    #[test]
    fn table_is_shortened_only_as_far_as_needed() {
        let rows = [
            "IMAGE|NAME|ERROR",
            "registry.example.com/web:1@0123456789ab|web.1.93pngo9xx2zoeewtio8rf8rxs|no such image: web",
        ];
        for (width, expected) in [
            (
                94,
                "registry.example.com/web:1@0123456789ab   web.1.93pngo9xx2zoeewtio8rf8rxs   no such image: web",
            ),
            (
                92,
                "registry.example.com/web:1@0123456789ab  web.1.93pngo9xx2zoeewtio8rf8rxs  no such image: web",
            ),
            (
                91,
                "…/web:1@0123456789ab  web.1.93pngo9xx2zoeewtio8rf8rxs  no such image: web",
            ),
            (50, "…/web:1@0123…  web.1.93pngo9x…  no such image: web"),
            (45, "…/web:1@0123…  web.1.93pngo9xx2zoeewt…"),
        ] {
            assert_eq!(fitted(&rows, width)[1], expected);
            assert!(
                fitted(&rows, width).iter().all(|line| count(line) <= width),
                "{width}"
            );
        }
    }

    #[test]
    fn long_error_is_printed_in_full_below_its_row() {
        let rows = [
            "NAME|ERROR|PORTS",
            "a|cannot pull the image: the registry denied access|",
            "b|exit (1)|80",
        ];
        assert_eq!(
            fitted(&rows, 40),
            [
                "NAME  ERROR     PORTS",
                "a",
                "    ERROR: cannot pull the image: the",
                "    registry denied access",
                "b     exit (1)  80"
            ]
        );
    }

    #[test]
    fn chosen_names_are_never_cut() {
        let global = "log-agent.96qm34c8bp2otvg5x8zqhbbes.2x46sujdbt5v93pngo9xx2zoe";
        assert_eq!(fitted(&["NAME", global], 5), ["NAME", "log-agent.96qm…"]);
        assert_eq!(
            fitted(&["NAME|STATUS", "shop.example.com|ok"], 5),
            ["NAME              STATUS", "shop.example.com  ok"]
        );
    }

    #[test]
    fn column_widths_match_docker() {
        let rows = [
            ["ID", "NAME", "PORTS"],
            ["4swmnvougyqe", "web", "*:8080->80/tcp"],
            ["a", "ü", ""],
        ];
        let text = render(
            rows.iter()
                .map(|row| row.iter().map(|&cell| cell.to_owned()).collect()),
        );
        assert_eq!(
            text,
            "ID             NAME      PORTS\n\
             4swmnvougyqe   web       *:8080->80/tcp\n\
             a              ü         \n"
        );
    }
}
