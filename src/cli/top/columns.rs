//! Chooses the columns of `netpipe top` and their widths. The containers' names get their width
//! first, and the other columns are shown as far as they fit.

use netpipe_spec::shorten_names;
use ratatui::text::Span;

/// The number of bars in a CPU sparkline.
pub(super) const SPARKLINE_BARS: usize = 12;

const COLUMN_GAP: usize = 1;
const CPU_WIDTH: usize = 6;
const MEMORY_WIDTH: usize = 8;
const RATE_WIDTH: usize = 10;
const STATE_WIDTH: usize = 9;

/// Down to this width, long names are shortened to make room for the CPU and the memory.
const MIN_NAME_WIDTH: usize = 16;

/// The width with which a column of long texts makes do, if further columns need the room.
const MIN_TEXT_WIDTH: usize = 24;

/// The columns, from left to right.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    Name,
    Address,
    Tenants,
    Services,
    Cpu,
    CpuHistory,
    Memory,
    Received,
    Sent,
    Disk,
    State,
    Image,
    Networks,
}

impl Field {
    const BY_IMPORTANCE: [Self; 13] = [
        Self::Name,
        Self::Cpu,
        Self::Memory,
        Self::Address,
        Self::Received,
        Self::Sent,
        Self::Tenants,
        Self::Services,
        Self::CpuHistory,
        Self::Disk,
        Self::State,
        Self::Image,
        Self::Networks,
    ];

    pub(super) fn header(self) -> &'static str {
        match self {
            Self::Name => "CONTAINER",
            Self::Address => "ADDRESS",
            Self::Tenants => "TENANT",
            Self::Services => "SERVICE",
            Self::Cpu => "CPU",
            Self::CpuHistory => "LAST MINUTE",
            Self::Memory => "MEMORY",
            Self::Received => "RECEIVES",
            Self::Sent => "SENDS",
            Self::Disk => "DISK",
            Self::State => "STATE",
            Self::Image => "IMAGE",
            Self::Networks => "NETWORKS",
        }
    }

    /// Values that change have a fixed width, so that the columns do not move at each update.
    fn fixed_width(self) -> Option<usize> {
        match self {
            Self::Cpu => Some(CPU_WIDTH),
            Self::CpuHistory => Some(SPARKLINE_BARS),
            Self::Memory => Some(MEMORY_WIDTH),
            Self::Received | Self::Sent | Self::Disk => Some(RATE_WIDTH),
            Self::State => Some(STATE_WIDTH),
            _ => None,
        }
    }
}

pub(super) struct TableColumn {
    pub field: Field,
    pub width: usize,
    /// One cell for each container.
    pub cells: Vec<String>,
}

impl TableColumn {
    fn wanted_width(&self) -> usize {
        self.field.fixed_width().unwrap_or_else(|| {
            let widths = self.cells.iter().map(|cell| Span::raw(cell).width());
            widths.fold(self.field.header().len(), usize::max)
        })
    }

    fn shorten_cells(&mut self) {
        // A character of East Asian scripts is two columns wide.
        let has_wide_chars =
            self.cells.iter().any(|cell| Span::raw(cell).width() > cell.chars().count());
        let max_chars = if has_wide_chars { self.width / 2 } else { self.width };
        self.cells = shorten_names(&self.cells, max_chars);
    }
}

pub(super) fn fit_to_width(
    terminal_width: usize,
    format_cells: impl Fn(Field) -> Vec<String>,
) -> Vec<TableColumn> {
    let max_name_width = terminal_width
        .saturating_sub(CPU_WIDTH + MEMORY_WIDTH + 2 * COLUMN_GAP)
        .max(MIN_NAME_WIDTH.min(terminal_width));

    // The last column needs no gap.
    let mut free_width = terminal_width + COLUMN_GAP;
    let mut columns = Vec::new();
    for field in Field::BY_IMPORTANCE {
        let mut column = TableColumn { field, width: 0, cells: format_cells(field) };
        let is_empty = column.cells.iter().all(String::is_empty);
        if is_empty && matches!(field, Field::Tenants | Field::Services) {
            continue;
        }

        let max_width = if field == Field::Name { max_name_width } else { MIN_TEXT_WIDTH };
        column.width = column.wanted_width().min(max_width);
        let Some(rest) = free_width.checked_sub(column.width + COLUMN_GAP) else {
            break;
        };
        free_width = rest;
        columns.push(column);
    }

    for column in &mut columns {
        let missing_width = column.wanted_width() - column.width;
        let extra_width = missing_width.min(free_width);
        column.width += extra_width;
        free_width -= extra_width;
        if extra_width < missing_width {
            column.shorten_cells();
        }
    }
    columns.sort_by_key(|column| column.field);
    columns
}
