//! Tables that fit any screen. On a phone, each row becomes a block in which every value is
//! preceded by the title of its column.

use maud::{Markup, html};

/// The title and the style of a column.
#[derive(Debug, Clone, Copy)]
pub struct Column {
    title: &'static str,
    class: &'static str,
}

impl Column {
    /// Returns the column that identifies a row. On a phone, it is the heading of the row.
    pub const fn primary(title: &'static str) -> Self {
        Self::with_class(title, "primary")
    }

    /// Returns a column for short text.
    pub const fn text(title: &'static str) -> Self {
        Self::with_class(title, "short")
    }

    /// Returns a column for long text or a bar, which has its own line on a phone.
    pub const fn wide(title: &'static str) -> Self {
        Self::with_class(title, "wide")
    }

    /// Returns a right-aligned column.
    pub const fn number(title: &'static str) -> Self {
        Self::with_class(title, "number")
    }

    /// Returns a narrow column for a badge or a control, which needs no title on a phone.
    pub const fn badge(title: &'static str) -> Self {
        Self::with_class(title, "narrow")
    }

    const fn with_class(title: &'static str, class: &'static str) -> Self {
        Self { title, class }
    }
}

/// Renders a table, or `empty` if there are no rows. A column whose cells are all empty is omitted.
pub fn table<const N: usize>(
    columns: [Column; N],
    rows: impl IntoIterator<Item = [Markup; N]>,
    empty: Markup,
) -> Markup {
    let rows = Vec::from_iter(rows);
    if rows.is_empty() {
        return empty;
    }
    let has_content = |index: usize| {
        let mut cells = rows.iter().filter_map(|row| row.get(index));
        cells.any(|cell| !cell.0.is_empty())
    };
    let is_shown: [bool; N] = std::array::from_fn(has_content);
    html! {
        table {
            thead { tr {
                @for (column, is_shown) in columns.iter().zip(is_shown) {
                    @if is_shown { th class=(column.class) scope="col" { (column.title) } }
                }
            } }
            tbody {
                @for row in &rows { tr {
                    @for ((column, cell), is_shown) in columns.iter().zip(row).zip(is_shown) {
                        @if is_shown { td class=(column.class) data-label=(column.title) { (cell) } }
                    }
                } }
            }
        }
    }
}
