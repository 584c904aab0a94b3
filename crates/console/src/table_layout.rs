//! Fits a table into a width without cutting any word. No I/O.

use tabled::grid::util::string::get_line_width;

/// The blanks between two columns, and before a word that does not fit at its column.
const COLUMN_GAP: usize = 2;

/// A column of sentences or lists gets no narrower than this while another column can give way.
const MIN_READABLE_WIDTH: usize = 24;

/// The first row is the head, and all rows have its length.
pub(super) struct HeaderAndRowCells(Vec<Vec<String>>);

impl HeaderAndRowCells {
    pub fn new(head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> Self {
        let first = head.iter().map(|name| (*name).to_owned()).collect();
        let mut all: Vec<Vec<String>> = std::iter::once(first).chain(rows).collect();
        for row in &mut all {
            row.resize(head.len(), String::new());
        }
        Self(all)
    }

    pub fn into_rows(self) -> Vec<Vec<String>> {
        self.0
    }

    /// Leaves out empty columns, and then the `spare` ones in their order, while the table is too wide.
    pub fn drop_columns_to_fit(&mut self, spare: &[&str], most: usize) {
        let head = self.0[0].clone();
        let is_empty = |nth: &usize| {
            let mut cells = self.0[1..].iter().map(|row| row[*nth].as_str());
            cells.all(|cell| matches!(cell, "" | "-"))
        };
        let empty: Vec<_> = (1..head.len()).filter(is_empty).collect();
        let empty = empty.iter().map(|nth| head[*nth].as_str());
        for name in empty.chain(spare.iter().copied()) {
            let nth = self.0[0].iter().position(|one| one == name);
            if let Some(nth) =
                nth.filter(|_| total_table_width(&self.measure_columns(get_line_width)) > most)
            {
                self.0.iter_mut().for_each(|row| drop(row.remove(nth)));
            }
        }
    }

    /// The table's lines. Sentences and lists continue below their cell. After a word that is wider than its
    /// column, the row continues on the next line, as in df(1).
    pub fn render_lines(&self, most: usize) -> Vec<String> {
        let mut widths = self.measure_columns(get_line_width);
        let longest_word = |cell: &str| {
            split_words(cell)
                .map(|it| get_line_width(it.trim_end()))
                .max()
        };
        let readable =
            self.measure_columns(|cell| longest_word(cell).unwrap_or(0).max(MIN_READABLE_WIDTH));
        shrink_column_widths(&mut widths, &readable, most);
        let names: Vec<_> = self.0[0].iter().map(|name| get_line_width(name)).collect();
        shrink_column_widths(&mut widths, &names, most);
        let rows = self.0.iter();
        rows.flat_map(|row| render_row_lines(row, &widths, most))
            .collect()
    }

    /// The largest measure in each column, of the first lines of its cells.
    fn measure_columns(&self, measure: impl Fn(&str) -> usize) -> Vec<usize> {
        let of_column = |nth: usize| {
            let firsts = self.0.iter().filter_map(|row| row[nth].lines().next());
            firsts.map(&measure).max().unwrap_or(0)
        };
        (0..self.0[0].len()).map(of_column).collect()
    }
}

fn total_table_width(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + COLUMN_GAP * widths.len().saturating_sub(1)
}

/// Narrows the columns that have the most to give, so that few of them are affected.
fn shrink_column_widths(widths: &mut [usize], least: &[usize], most: usize) {
    let mut order: Vec<_> = (0..widths.len()).collect();
    order.sort_by_key(|nth| std::cmp::Reverse(widths[*nth].saturating_sub(least[*nth])));
    for nth in order {
        let excess = total_table_width(widths).saturating_sub(most);
        widths[nth] -= excess.min(widths[nth].saturating_sub(least[nth]));
    }
}

/// The parts of a text, each with the blank or comma that ends it. A coloured text stays in one part.
fn split_words(text: &str) -> impl Iterator<Item = &str> {
    let mut is_coloured = false;
    text.split_inclusive(move |c| {
        is_coloured ^= c == '\x1b';
        !is_coloured && matches!(c, ' ' | ',')
    })
}

/// Wraps the first line of a cell. Further lines are commands, which stay whole so that they can be copied.
fn wrap_cell(cell: &str, width: usize) -> Vec<String> {
    let mut lines = cell.lines();
    let mut all: Vec<String> = Vec::new();
    for word in split_words(lines.next().unwrap_or_default()) {
        match all.last_mut() {
            Some(line) if get_line_width(line) + get_line_width(word.trim_end()) <= width => {
                *line += word;
            }
            _ => all.push(word.to_owned()),
        }
    }
    let all = all.iter().map(|line| line.trim_end());
    all.chain(lines).map(str::to_owned).collect()
}

fn render_row_lines(row: &[String], widths: &[usize], most: usize) -> Vec<String> {
    let cells = row.iter().zip(widths);
    let cells: Vec<_> = cells.map(|(cell, width)| wrap_cell(cell, *width)).collect();
    let mut lines = Vec::new();
    for level in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
        let mut line = String::new();
        for (nth, cell) in cells.iter().enumerate() {
            let Some(text) = cell.get(level) else {
                continue;
            };
            let own = widths[..nth].iter().sum::<usize>() + COLUMN_GAP * nth;
            let fits = own + get_line_width(text) <= most || total_table_width(widths) > most;
            let start = if fits { own } else { own.min(COLUMN_GAP) };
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
    use super::{HeaderAndRowCells, get_line_width, split_words};

    const SAMPLE_ROWS: [&str; 2] = [
        "customer-portal-background-worker-1|eth0|10.64.0.2/22,fd00::2/64|-|8080:80/tcp",
        "db|eth0|10.64.0.3/22|-|-",
    ];

    fn render_table(rows: &[&str], most: usize) -> String {
        let head = ["TARGET", "IFNAME", "ADDRESSES", "VLAN", "PORTS"];
        let cells = |row: &&str| row.split('|').map(Into::into).collect();
        let mut layout = HeaderAndRowCells::new(&head, rows.iter().map(cells));
        layout.drop_columns_to_fit(&["IFNAME"], most);
        layout.render_lines(most).join("\n")
    }

    #[test]
    fn empty_columns_go_first_and_then_spare_ones() {
        for (most, head) in [
            (87, "TARGET IFNAME ADDRESSES VLAN PORTS"),
            (86, "TARGET IFNAME ADDRESSES PORTS"),
            (80, "TARGET ADDRESSES PORTS"),
        ] {
            let text = render_table(&SAMPLE_ROWS, most);
            let first = text.lines().next().unwrap().split_whitespace();
            assert_eq!(Vec::from_iter(first).join(" "), head);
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
    fn no_width_cuts_a_word() {
        for most in 1..100 {
            let text = render_table(&SAMPLE_ROWS, most);
            let cells = SAMPLE_ROWS.iter().flat_map(|row| row.split(['|', ',']));
            for word in cells.filter(|word| !["eth0", "-"].contains(word)) {
                assert!(text.contains(word), "{text}");
            }
            let fits = text.lines().all(|line| get_line_width(line) <= most);
            assert!(fits || most < 35, "{most}\n{text}");
        }
    }

    #[test]
    fn a_command_and_a_coloured_text_stay_whole() {
        let command = "fix: sysctl -w net.ipv4.conf.all.rp_filter=2";
        let detail = format!("strict on all links: some packets are dropped\n{command}");
        let layout =
            HeaderAndRowCells::new(&["CHECK", "DETAIL"], [vec!["rp_filter".into(), detail]]);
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
