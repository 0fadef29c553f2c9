//! Borderless tables with aligned columns.

use comfy_table::{
    Attribute, Cell as Drawn, CellAlignment, Color, ColumnConstraint, ContentArrangement, Row,
    Table as Canvas, Width, presets::NOTHING,
};

use crate::Screen;
use drigs_client::telemetry::sanitize::sanitize;
use drigs_core::model::TaskState;

/// A table with one row per item, built column by column.
pub struct Table<'a, T> {
    items: &'a [T],
    columns: Vec<Column>,
    enabled: bool,
}

struct Column {
    name: String,
    right: bool,
    /// Whether the column is truncated on a narrow terminal.
    shrinks: bool,
    cells: Vec<Cell>,
}

#[derive(Clone, Debug)]
pub struct Cell {
    text: String,
    colour: Option<Color>,
}

/// Number of spaces between columns.
const GAP: u16 = 2;

impl<'a, T> Table<'a, T> {
    pub fn new(items: &'a [T]) -> Self {
        Table { items, columns: Vec::new(), enabled: true }
    }

    /// Adds a column, calling `cell` to get each row's value. Start the header with `>` to align the column right, or with `~` to
    /// let its text be truncated on a narrow terminal.
    pub fn column<C: Into<Cell>>(self, header: &'static str, cell: impl Fn(&'a T) -> C) -> Self {
        self.push(header, &|item| cell(item).into())
    }

    /// Adds a column whose header is a user's text.
    pub fn named_column(mut self, header: &str, cell: impl Fn(&'a T) -> Cell) -> Self {
        let cells = self.items.iter().map(cell).collect();
        self.columns.push(Column {
            name: Cell::from(header).text,
            right: false,
            shrinks: false,
            cells,
        });
        self
    }

    /// Turns the adding of columns on or off. After `when(false)`, calls that add a column are ignored until `when(true)`.
    pub fn when(self, enabled: bool) -> Self {
        Table { enabled, ..self }
    }

    pub fn draw(&self, screen: &Screen<'_>) -> String {
        draw(&self.columns, self.items.len(), screen)
    }

    fn push(mut self, header: &'static str, cell: &dyn Fn(&'a T) -> Cell) -> Self {
        if self.enabled {
            self.columns.push(Column {
                name: header.trim_start_matches(['>', '~']).to_owned(),
                right: header.starts_with('>'),
                shrinks: header.starts_with('~'),
                cells: self.items.iter().map(cell).collect(),
            });
        }
        self
    }
}

fn draw(columns: &[Column], rows: usize, screen: &Screen<'_>) -> String {
    let mut canvas = Canvas::new();
    canvas.load_style(NOTHING).force_no_tty();
    if screen.colours {
        canvas.enforce_styling();
    }
    if let Some(width) = screen.width.filter(|_| !screen.is_wide()) {
        canvas.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }
    if screen.header {
        let bold = |column: &Column| Drawn::new(&column.name).add_attribute(Attribute::Bold);
        canvas.set_header(Row::from(columns.iter().map(bold)));
    }
    for index in 0..rows {
        let mut row = Row::from(columns.iter().map(|column| column.cells[index].drawn()));
        row.max_height(1);
        canvas.add_row(row);
    }
    for (drawn, column) in canvas.column_iter_mut().zip(columns) {
        drawn.set_padding((0, GAP));
        let min_width = Width::Fixed(column.name.len() as u16 + GAP);
        drawn.set_constraint(match column.shrinks {
            true => ColumnConstraint::LowerBoundary(min_width),
            false => ColumnConstraint::ContentWidth,
        });
        if column.right {
            drawn.set_cell_alignment(CellAlignment::Right);
        }
    }
    let drawn = canvas.to_string();
    drawn.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

impl Cell {
    pub fn optional(value: Option<impl ToString>) -> Cell {
        value.map_or_else(|| Cell::from(""), Cell::from)
    }

    pub fn state(state: TaskState) -> Cell {
        let colour = match state {
            TaskState::Running => Some(Color::Green),
            TaskState::Scheduled => Some(Color::Cyan),
            TaskState::Recovering => Some(Color::Yellow),
            TaskState::Failed => Some(Color::Red),
            TaskState::Cancelled => Some(Color::DarkGrey),
            TaskState::Pending | TaskState::Queued | TaskState::Completed => None,
        };
        Cell { text: state.as_str().to_owned(), colour }
    }

    /// Returns a status cell: green if the text equals the given healthy value, such as `READY`, and yellow otherwise.
    pub fn health(text: &str, good: &str) -> Cell {
        let colour = if text == good { Color::Green } else { Color::Yellow };
        Cell { text: text.to_owned(), colour: Some(colour) }
    }

    fn drawn(&self) -> Drawn {
        let cell = Drawn::new(&self.text);
        match self.colour {
            Some(colour) => cell.fg(colour),
            None => cell,
        }
    }
}

impl<T: ToString> From<T> for Cell {
    /// Converts a value to a table cell, keeping only its first line. Empty text becomes `-`, so that scripts can count columns.
    fn from(text: T) -> Cell {
        let text = text.to_string();
        let line = sanitize(text.lines().next().unwrap_or_default().trim());
        Cell {
            text: if line.is_empty() { "-".to_owned() } else { line.into_owned() },
            colour: None,
        }
    }
}
