//! Formats tables as Docker does. Each column is three spaces wider than its widest cell, and at least ten characters
//! wide. The last column is not padded.

use super::text::printable;

/// Minimum number of spaces between columns.
const PADDING: usize = 3;

/// Minimum width of a column, in characters, including padding.
const MIN_WIDTH: usize = 10;

/// Formats rows as a table with aligned columns. The first row is the header. Control characters become spaces.
pub fn render(rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let rows: Vec<Vec<String>> = rows.into_iter().collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(|column| width(&rows, column)).collect();
    let mut text = String::new();
    for row in &rows {
        for (column, cell) in row.iter().enumerate() {
            text.push_str(&printable(cell));
            if column + 1 < row.len() {
                let used = cell.chars().count();
                text.extend(std::iter::repeat_n(' ', widths[column].saturating_sub(used)));
            }
        }
        text.push('\n');
    }
    text
}

fn width(rows: &[Vec<String>], column: usize) -> usize {
    let widest = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    (widest.unwrap_or(0) + PADDING).max(MIN_WIDTH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_cannot_forge_rows() {
        assert_eq!(render([vec!["sh\nroot\x1b[A".to_owned()]]), "sh root [A\n");
    }

    #[test]
    fn column_widths_match_docker() {
        let rows = [["ID", "NAME", "PORTS"], ["4swmnvougyqe", "web", "*:8080->80/tcp"], ["a", "ü", ""]];
        let text = render(rows.iter().map(|row| row.iter().map(|&cell| cell.to_owned()).collect()));
        assert_eq!(
            text,
            "ID             NAME      PORTS\n\
             4swmnvougyqe   web       *:8080->80/tcp\n\
             a              ü         \n"
        );
    }
}
