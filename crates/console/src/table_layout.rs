//! Fits a table into a given width. Does no I/O.
//!
//! A truncated name or address cannot be copied. So a table first drops empty or optional columns,
//! and then narrows the rest and wraps their cells at spaces and commas. Only a table that must
//! keep each row on one line shortens cells.

use netpipe_spec::shorten_names;
use tabled::grid::util::string::get_line_width;

/// The number of spaces between two columns. Also the indent of a word that does not fit in its
/// column.
const COLUMN_GAP: usize = 2;

/// A column of sentences or lists is not narrowed below this width while another column can still
/// shrink.
const MIN_READABLE_WIDTH: usize = 24;

const MIN_SHORTENED_WIDTH: usize = 15;

/// A table's cells. All rows have the same length as the header.
pub(super) struct TableCells {
    /// The header, followed by the other rows.
    rows: Vec<Vec<String>>,
}

impl TableCells {
    pub fn new(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> Self {
        let header_row = header.iter().map(|name| (*name).to_owned()).collect();
        let mut all_rows: Vec<Vec<String>> = std::iter::once(header_row).chain(rows).collect();
        for row in &mut all_rows {
            row.resize(header.len(), String::new());
        }
        Self { rows: all_rows }
    }

    fn header(&self) -> &[String] {
        &self.rows[0]
    }

    /// Drops empty columns other than the first, and then the `optional_columns` in order, while
    /// the table is too wide. A cell with only `-` counts as empty.
    pub fn drop_columns_to_fit(&mut self, optional_columns: &[&str], max_width: usize) {
        let header = self.header().to_vec();
        let is_empty = |column: &usize| {
            let mut cells = self.rows[1..].iter().map(|row| row[*column].as_str());
            cells.all(|cell| matches!(cell, "" | "-"))
        };
        let empty_columns: Vec<_> = (1..header.len()).filter(is_empty).collect();
        let empty_names = empty_columns.iter().map(|column| header[*column].as_str());

        for name in empty_names.chain(optional_columns.iter().copied()) {
            if let Some(column) = self.header().iter().position(|title| title == name)
                && total_table_width(&self.measure_columns(get_line_width)) > max_width
            {
                for row in &mut self.rows {
                    row.remove(column);
                }
            }
        }
    }

    /// Renders the table's lines. Sentences and lists wrap within their column. After a word that
    /// is wider than its column, the row continues on the next line, as in df(1).
    pub fn render_lines(&self, max_width: usize) -> Vec<String> {
        let mut widths = self.measure_columns(get_line_width);
        let longest_word =
            |cell: &str| split_words(cell).map(|word| get_line_width(word.trim_end())).max();

        // Shrink the columns to a readable width first, and then, if necessary, to their headers.
        let readable_widths =
            self.measure_columns(|cell| longest_word(cell).unwrap_or(0).max(MIN_READABLE_WIDTH));
        shrink_column_widths(&mut widths, &readable_widths, max_width);
        let header_widths: Vec<_> = self.header().iter().map(|name| get_line_width(name)).collect();
        shrink_column_widths(&mut widths, &header_widths, max_width);

        let rows = self.rows.iter();
        rows.flat_map(|row| render_row_lines(row, &widths, max_width)).collect()
    }

    /// Renders each row on one line, and shortens the widest columns other than the first.
    pub fn render_shortened_lines(mut self, max_width: usize) -> Vec<String> {
        let full_widths = self.measure_columns(get_line_width);
        let mut widths = full_widths.clone();
        for _ in max_width..total_table_width(&full_widths) {
            match widths.iter_mut().skip(1).max() {
                Some(widest) if *widest > MIN_SHORTENED_WIDTH => *widest -= 1,
                _ => break,
            }
        }

        for column in (0..widths.len()).filter(|column| widths[*column] < full_widths[*column]) {
            let cells = Vec::from_iter(self.rows.iter().map(|row| row[column].clone()));
            for (row, cell) in self.rows.iter_mut().zip(shorten_names(&cells, widths[column])) {
                row[column] = cell;
            }
        }
        self.render_lines(usize::MAX)
    }

    /// Returns the maximum of `measure` for each column, applied to the first line of each cell.
    fn measure_columns(&self, measure: impl Fn(&str) -> usize) -> Vec<usize> {
        let measure_column = |column: usize| {
            let first_lines = self.rows.iter().filter_map(|row| row[column].lines().next());
            first_lines.map(&measure).max().unwrap_or(0)
        };
        (0..self.header().len()).map(measure_column).collect()
    }
}

fn total_table_width(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + COLUMN_GAP * widths.len().saturating_sub(1)
}

/// Shrinks `widths` towards `min_widths` until the table fits. Starts with the columns that can
/// shrink most, so that few columns are affected.
fn shrink_column_widths(widths: &mut [usize], min_widths: &[usize], max_width: usize) {
    let mut order: Vec<_> = (0..widths.len()).collect();
    order.sort_by_key(|column| {
        std::cmp::Reverse(widths[*column].saturating_sub(min_widths[*column]))
    });
    for column in order {
        let excess = total_table_width(widths).saturating_sub(max_width);
        widths[column] -= excess.min(widths[column].saturating_sub(min_widths[column]));
    }
}

/// Splits a text after each space or comma. A coloured text is never split.
fn split_words(text: &str) -> impl Iterator<Item = &str> {
    let mut is_coloured = false;
    text.split_inclusive(move |c| {
        // One escape sequence starts a colour, and the next ends it.
        if c == '\x1b' {
            is_coloured = !is_coloured;
        }
        !is_coloured && matches!(c, ' ' | ',')
    })
}

/// Wraps the first line of a cell. Further lines are commands, which stay whole so that they can be
/// copied.
fn wrap_cell(cell: &str, width: usize) -> Vec<String> {
    let mut lines = cell.lines();
    let mut wrapped: Vec<String> = Vec::new();
    for word in split_words(lines.next().unwrap_or_default()) {
        match wrapped.last_mut() {
            Some(line) if get_line_width(line) + get_line_width(word.trim_end()) <= width => {
                *line += word;
            }
            _ => wrapped.push(word.to_owned()),
        }
    }

    let wrapped = wrapped.iter().map(|line| line.trim_end());
    wrapped.chain(lines).map(str::to_owned).collect()
}

/// Returns the position at which a cell's text starts. That is its column's start, or a small
/// indent if the text would overflow a table that otherwise fits.
fn choose_cell_start_position(
    text: &str,
    column: usize,
    widths: &[usize],
    max_width: usize,
) -> usize {
    let column_start = widths[..column].iter().sum::<usize>() + COLUMN_GAP * column;
    let overflows = column_start + get_line_width(text) > max_width;
    if overflows && total_table_width(widths) <= max_width {
        column_start.min(COLUMN_GAP)
    } else {
        column_start
    }
}

fn render_row_lines(row: &[String], widths: &[usize], max_width: usize) -> Vec<String> {
    let cells = row.iter().zip(widths);
    let cells: Vec<_> = cells.map(|(cell, width)| wrap_cell(cell, *width)).collect();

    let mut lines = Vec::new();
    for line_index in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
        let mut line = String::new();
        for (column, cell) in cells.iter().enumerate() {
            let Some(text) = cell.get(line_index) else {
                continue;
            };

            // Start a new line if the previous cell's text reaches into this cell.
            let start = choose_cell_start_position(text, column, widths, max_width);
            if !line.is_empty() && get_line_width(&line) + COLUMN_GAP > start {
                lines.push(std::mem::take(&mut line));
            }
            line += &" ".repeat(start - get_line_width(&line));
            line += text;
        }
        lines.push(line);
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::{TableCells, get_line_width, split_words};

    const SAMPLE_ROWS: [&str; 2] = [
        "customer-portal-background-worker-1|eth0|10.64.0.2/22,fd00::2/64|-|8080:80/tcp",
        "db|eth0|10.64.0.3/22|-|-",
    ];

    fn render_table(rows: &[&str], max_width: usize) -> String {
        let header = ["TARGET", "IFNAME", "ADDRESSES", "VLAN", "PORTS"];
        let cells = |row: &&str| row.split('|').map(Into::into).collect();
        let mut layout = TableCells::new(&header, rows.iter().map(cells));
        layout.drop_columns_to_fit(&["IFNAME"], max_width);
        layout.render_lines(max_width).join("\n")
    }

    #[test]
    fn empty_columns_go_first_and_then_spare_ones() {
        for (max_width, header) in [
            (87, "TARGET IFNAME ADDRESSES VLAN PORTS"),
            (86, "TARGET IFNAME ADDRESSES PORTS"),
            (80, "TARGET ADDRESSES PORTS"),
        ] {
            let text = render_table(&SAMPLE_ROWS, max_width);
            let first = text.lines().next().unwrap().split_whitespace();
            assert_eq!(Vec::from_iter(first).join(" "), header);
            assert_eq!(text.lines().count(), 3, "{text}");
        }
    }

    #[test]
    fn a_row_continues_below_a_long_name() {
        let expected = "\
TARGET        ADDRESSES                PORTS
customer-portal-background-worker-1
              10.64.0.2/22,fd00::2/64  8080:80/tcp
db            10.64.0.3/22             -";
        assert_eq!(render_table(&SAMPLE_ROWS, 50), expected);
    }

    #[test]
    fn shortened_cells_stay_different() {
        let row = |tag| vec!["web".into(), format!("registry.example.com/shop/web:{tag}")];
        let layout = TableCells::new(&["NAME", "IMAGE"], ["1.0", "2.0"].map(row));
        let expected = ["NAME  IMAGE", "web   registry…/web:1.0", "web   registry…/web:2.0"];
        assert_eq!(layout.render_shortened_lines(23), expected);
    }

    #[test]
    fn no_width_cuts_a_word() {
        for max_width in 1..100 {
            let text = render_table(&SAMPLE_ROWS, max_width);
            let cells = SAMPLE_ROWS.iter().flat_map(|row| row.split(['|', ',']));
            for word in cells.filter(|word| !["eth0", "-"].contains(word)) {
                assert!(text.contains(word), "{text}");
            }
            let fits = text.lines().all(|line| get_line_width(line) <= max_width);
            assert!(fits || max_width < 35, "{max_width}\n{text}");
        }
    }

    #[test]
    fn a_command_and_a_coloured_text_stay_whole() {
        let command = "fix: sysctl -w net.ipv4.conf.all.rp_filter=2";
        let detail = format!("strict on all links: some packets are dropped\n{command}");
        let layout = TableCells::new(&["CHECK", "DETAIL"], [vec!["rp_filter".into(), detail]]);
        let expected = [
            "CHECK      DETAIL",
            "rp_filter  strict on all links: some packets are",
            "           dropped",
            &format!("  {command}"),
        ];
        assert_eq!(layout.render_lines(50), expected);
        assert_eq!(split_words("a \x1b[31mnot up\x1b[0m,b").count(), 3);
    }
}
