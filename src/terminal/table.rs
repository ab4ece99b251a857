//! Lays out tables. A pipe gets every column and one line for each row, and a terminal gets what fits its width.
//!
//! It **never** cuts or breaks a name, because the next command may need it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::OnceLock;

use comfy_table::{ColumnConstraint, Width, presets};
use flotilla_storage::Digest;

use crate::registry::image::ShortDigest;
use crate::values::{escape, timestamp};

/// The width of the terminal. Unset for a pipe or a file, and with `--wide`.
static SCREEN_WIDTH: OnceLock<usize> = OnceLock::new();

/// The spaces around a cell: one on each side.
const PADDING: usize = 2;

/// A text is wrapped into about this many lines, at a width between the two limits.
const WRAPPED_LINES: usize = 3;
const WRAPPED_WIDTH_MIN: usize = 16;
const WRAPPED_WIDTH_MAX: usize = 40;

/// The width of the labels in [`facts`].
const LABEL_WIDTH: usize = 13;

/// From now on, tables are laid out for a terminal of this width.
pub(super) fn fit_to(screen_width: usize) {
    let _ = SCREEN_WIDTH.set(screen_width);
}

/// Whether the output is for a person at a terminal, who has not asked for `--wide`.
pub(crate) fn is_fitted() -> bool {
    SCREEN_WIDTH.get().is_some()
}

/// A table without lines between its cells. The first column says what a row is about. Scripts rely on the order.
pub(crate) fn table<const N: usize>(heads: [&str; N]) -> Table {
    let columns = heads.map(|head| Column { head: head.to_owned(), cells: Vec::new() });
    Table { columns: columns.into(), verdict: &[], internal: &[], optional: &[] }
}

/// A time in RFC 3339 format as tables show it: in UTC and to the second, so that it is one word and options accept it. Any other
/// text stays as it is.
pub(crate) fn time(text: &str) -> String {
    if timestamp::parse(text).is_some() { format!("{text:.19}Z") } else { text.to_owned() }
}

/// A list of labels, each with its text. Digests stay whole.
pub(crate) fn facts(rows: &[(&str, String)]) -> String {
    let mut lines = Vec::new();
    for (label, text) in rows {
        let label = format!("{label:<LABEL_WIDTH$}");
        match SCREEN_WIDTH.get() {
            Some(&screen_width) => lines.extend(labelled(&label, text, screen_width)),
            None => lines.push(format!("{label}{text}")),
        }
    }
    lines.join("\n")
}

/// Rows of text. Give it whole digests, and times in RFC 3339 format: it decides how they are shown.
pub(crate) struct Table {
    columns: Vec<Column>,
    verdict: &'static [&'static str],
    internal: &'static [&'static str],
    optional: &'static [&'static str],
}

struct Column {
    head: String,
    cells: Vec<String>,
}

impl Table {
    /// Names the columns that say whether a row is in order. A terminal shows them directly after the first one.
    pub(crate) fn verdict(self, heads: &'static [&'static str]) -> Self {
        Self { verdict: heads, ..self }
    }

    /// Names the columns that a terminal only shows with `--wide`.
    pub(crate) fn internal(self, heads: &'static [&'static str]) -> Self {
        Self { internal: heads, ..self }
    }

    /// Names the columns that a terminal leaves out, in this order, while the table is too wide.
    pub(crate) fn optional(self, heads: &'static [&'static str]) -> Self {
        Self { optional: heads, ..self }
    }

    /// Adds one cell for each column. Those that are missing at the end are empty.
    pub(crate) fn add_row(&mut self, cells: impl IntoIterator<Item: Display>) {
        let mut cells = cells.into_iter().map(|cell| escape::line(&time(&cell.to_string())).into_owned());
        for column in &mut self.columns {
            column.cells.push(cells.next().unwrap_or_default());
        }
    }

    pub(crate) fn add_rows(&mut self, rows: impl Iterator<Item: IntoIterator<Item: Display>>) {
        rows.for_each(|row| self.add_row(row));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.row_count() == 0
    }

    /// Its text, without spaces at the ends of the lines.
    pub(crate) fn trim_fmt(&self) -> String {
        match SCREEN_WIDTH.get() {
            Some(&screen_width) if !self.is_empty() => self.fitted(screen_width),
            _ => self.complete(),
        }
    }

    fn row_count(&self) -> usize {
        self.columns.first().map_or(0, |column| column.cells.len())
    }

    fn complete(&self) -> String {
        let mut grid = comfy_table::Table::new();
        grid.load_style(presets::NOTHING).set_header(self.columns.iter().map(|column| &column.head));
        for row in 0..self.row_count() {
            grid.add_row(self.columns.iter().map(|column| &column.cells[row]));
        }
        grid.trim_fmt()
    }

    fn fitted(&self, screen_width: usize) -> String {
        let mut columns = self.columns_for_people();
        let mut left_out = Vec::new();
        for &head in self.optional {
            let is_too_wide = line_width(columns.iter().map(|column| column.width(usize::MAX, width))) > screen_width;
            if is_too_wide && let Some(position) = columns.iter().position(|column| column.head == head) {
                columns.remove(position);
                left_out.push(head);
            }
        }

        let layout = Layout::new(&columns, screen_width);
        let mut lines = layout.heads();
        lines.extend((0..self.row_count()).flat_map(|row| layout.row(row)));
        if !left_out.is_empty() {
            lines.extend(labelled(" ", &format!("(--wide also shows: {})", left_out.join(", ")), screen_width));
        }
        lines.join("\n")
    }

    /// The columns that are neither internal nor empty, with the verdict in front and with short digests.
    fn columns_for_people(&self) -> Vec<Column> {
        let mut columns = Vec::new();
        for Column { head, cells } in &self.columns {
            if !self.internal.contains(&head.as_str()) && cells.iter().any(|cell| !cell.is_empty()) {
                let cells = cells.iter().map(|cell| with_short_digests(cell)).collect();
                columns.push(Column { head: head.clone(), cells });
            }
        }
        if let Some((_, others)) = columns.split_first_mut() {
            others.sort_by_key(|column| !self.verdict.contains(&column.head.as_str()));
        }
        columns
    }
}

impl Column {
    /// The largest `measure` of the head and of the cells that need at most `cell_max`; 0 if no cell does.
    fn width(&self, cell_max: usize, measure: fn(&str) -> usize) -> usize {
        let widest = self.cells.iter().filter(|cell| needed_width(cell) <= cell_max).map(|cell| measure(cell)).max();
        widest.filter(|&widest| widest > 0).map_or(0, |widest| widest.max(width(&self.head)))
    }
}

/// Where the cells go in a terminal. Texts wrap in their columns. If that is not enough, the widest cells get lines of their
/// own: above the row for the first column, and below it for the others.
struct Layout<'a> {
    columns: &'a [Column],
    /// For each column; 0 if all its cells have their own lines.
    widths: Vec<usize>,
    screen_width: usize,
}

impl<'a> Layout<'a> {
    fn new(columns: &'a [Column], screen_width: usize) -> Self {
        let widths_for = |cell_max: usize, measure: fn(&str) -> usize| {
            let mut widths = Vec::from_iter(columns.iter().map(|column| column.width(cell_max, measure)));
            // The names above the rows have no label, so their head stays.
            if let Some((first, column)) = widths.first_mut().zip(columns.first()) {
                *first = width(&column.head).max(*first);
            }
            widths
        };
        let fits = |widths: &[usize]| line_width(widths.iter().copied()) <= screen_width;
        let needs = BTreeSet::from_iter(columns.iter().flat_map(|column| &column.cells).map(|cell| needed_width(cell)));
        let mut needs = needs.range(..=screen_width).rev().copied();
        let cell_max = needs.find(|&cell_max| fits(&widths_for(cell_max, needed_width))).unwrap_or(0);

        let least = widths_for(cell_max, needed_width);
        let mut widths = widths_for(cell_max, width);
        while !fits(&widths) {
            let can_shrink = widths.iter_mut().zip(&least).filter(|(width, least)| **width > **least);
            let Some((widest, _)) = can_shrink.max_by_key(|(width, _)| **width) else { break };
            *widest -= 1;
        }
        Self { columns, widths, screen_width }
    }

    fn heads(&self) -> Vec<String> {
        self.aligned(self.columns.iter().map(|column| column.head.clone()).collect())
    }

    fn row(&self, row: usize) -> Vec<String> {
        let mut above = Vec::new();
        let mut inside = Vec::new();
        let mut below = Vec::new();
        for (position, (Column { head, cells }, &column_width)) in self.columns.iter().zip(&self.widths).enumerate() {
            let cell = &cells[row];
            if needed_width(cell) <= column_width {
                inside.push(wrapped(cell, column_width).join("\n"));
                continue;
            }
            inside.push(String::new());
            if position == 0 {
                above = labelled(" ", cell, self.screen_width);
            } else {
                let label = if head.is_empty() { "   ".to_owned() } else { format!("   {head}: ") };
                below.extend(labelled(&label, cell, self.screen_width));
            }
        }
        [above, self.aligned(inside), below].concat()
    }

    /// The lines with these cells in their columns; none if all are empty.
    fn aligned(&self, cells: Vec<String>) -> Vec<String> {
        let (cells, widths): (Vec<String>, Vec<usize>) =
            cells.into_iter().zip(self.widths.iter().copied()).filter(|(_, width)| *width > 0).unzip();
        let fixed = |width: usize| Width::Fixed(u16::try_from(width + PADDING).unwrap_or(u16::MAX));
        let mut grid = comfy_table::Table::new();
        grid.load_style(presets::NOTHING).add_row(cells);
        grid.set_constraints(widths.into_iter().map(fixed).map(ColumnConstraint::Absolute));
        grid.trim_fmt().lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
    }
}

/// The width of a line with columns of these widths. The space after the last one is not printed.
fn line_width(widths: impl Iterator<Item = usize>) -> usize {
    widths.filter(|&width| width > 0).map(|width| width + PADDING).sum::<usize>().saturating_sub(1)
}

/// The most columns that a text can take in a terminal.
fn width(text: &str) -> usize {
    text.chars().map(|letter| if letter.is_ascii() { 1 } else { 2 }).sum()
}

/// The width of the narrowest column in which a cell is still easy to read.
fn needed_width(cell: &str) -> usize {
    let whole = width(cell);
    let longest_word = words(cell).into_iter().map(width).max().unwrap_or(0);
    (whole / WRAPPED_LINES).clamp(WRAPPED_WIDTH_MIN, WRAPPED_WIDTH_MAX).min(whole).max(longest_word)
}

/// A command is there to be copied, so it is neither shortened nor wrapped.
fn is_command(text: &str) -> bool {
    text.starts_with("flotilla ")
}

/// The parts of a text between which a line may end.
fn words(text: &str) -> Vec<&str> {
    if is_command(text) { vec![text] } else { text.split(' ').collect() }
}

/// The lines of a text. Only a line with a single word can be wider than `line_max`.
fn wrapped(text: &str, line_max: usize) -> Vec<String> {
    let mut lines = Vec::<String>::new();
    for word in words(text) {
        match lines.last_mut() {
            Some(line) if width(line) + 1 + width(word) <= line_max => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// A text that wraps beside its label. A word that is too long for that begins further left, on its own line.
fn labelled(label: &str, text: &str, screen_width: usize) -> Vec<String> {
    let indent = width(label);
    let mut lines = Vec::new();
    for line in wrapped(text, screen_width.saturating_sub(indent)) {
        let room = screen_width.saturating_sub(width(&line)).max(1);
        if lines.is_empty() && indent <= room {
            lines.push(format!("{label}{line}"));
            continue;
        }
        if lines.is_empty() && !label.trim().is_empty() {
            lines.push(label.trim_end().to_owned());
        }
        lines.push(format!("{}{line}", " ".repeat(indent.min(room))));
    }
    lines
}

fn with_short_digests(text: &str) -> String {
    if is_command(text) {
        return text.to_owned();
    }
    let mut shortened = String::new();
    for part in text.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric() && letter != ':') {
        let word = part.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
        match word.parse::<Digest>() {
            Ok(digest) => shortened.extend([ShortDigest::text_of(&digest).as_str(), &part[word.len()..]]),
            Err(_) => shortened.push_str(part),
        }
    }
    shortened
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nodes() -> Table {
        let mut nodes = table(["name", "id", "zone", "url", "state"]);
        nodes.add_row(["n1", "7f", "", "https://n1.example", "ok"]);
        nodes.add_row(["a-node-with-a-long-name", "80", "", "https://n2.example", "no vote yet: it is copying"]);
        nodes.verdict(&["state"]).internal(&["id"]).optional(&["url"])
    }

    fn assert_lines(text: &str, wanted: &[&str]) {
        assert_eq!(Vec::from_iter(text.lines()), wanted, "\n{text}");
    }

    #[test]
    fn a_pipe_gets_every_column_in_its_place() {
        let wanted = [
            " name                     id  zone  url                 state",
            " n1                       7f        https://n1.example  ok",
            " a-node-with-a-long-name  80        https://n2.example  no vote yet: it is copying",
        ];
        assert_lines(&nodes().trim_fmt(), &wanted);
    }

    #[test]
    fn a_terminal_gets_the_verdict_first_and_no_internal_or_empty_column() {
        let wanted = [
            " name                     state                       url",
            " n1                       ok                          https://n1.example",
            " a-node-with-a-long-name  no vote yet: it is copying  https://n2.example",
        ];
        assert_lines(&nodes().fitted(72), &wanted);
    }

    #[test]
    fn a_narrow_terminal_loses_optional_columns_then_wraps_then_gives_names_their_own_lines() {
        let wrapping = [
            " name                     state",
            " n1                       ok",
            " a-node-with-a-long-name  no vote yet: it is",
            "                          copying",
            " (--wide also shows: url)",
        ];
        assert_lines(&nodes().fitted(45), &wrapping);
        let own_line = [
            " name  state",
            " n1    ok",
            " a-node-with-a-long-name",
            "       no vote yet: it is copying",
            " (--wide also shows: url)",
        ];
        assert_lines(&nodes().fitted(35), &own_line);
    }

    #[test]
    fn digests_are_short_except_in_a_command() {
        let digest = format!("sha256:{}", "0".repeat(64));
        let command = format!("flotilla tag rollback app:v1 --if-match {digest}");
        let mut plan = table(["image", "what to run"]);
        plan.add_row([&format!("app@{digest}, é"), &command]);
        let wanted = [" image", " app@sha256:000000000000, é", "   what to run:", &format!(" {command}")];
        assert_lines(&plan.fitted(80), &wanted);
    }

    proptest! {
        #[test]
        fn every_word_stays_whole_and_only_a_single_word_exceeds_the_terminal(
            rows in prop::collection::vec(prop::array::uniform4("([a-z]{1,90}( [a-z]{1,12}){0,9})?"), 1..5),
            screen_width in 1..150_usize,
        ) {
            let mut all = table(["name", "b", "", "d"]);
            all.add_rows(rows.iter());
            let text = all.fitted(screen_width);
            for line in text.lines() {
                prop_assert!(width(line) <= screen_width || !line.trim().contains(' '), "{}", text);
            }
            let shown = BTreeSet::from_iter(text.split_whitespace());
            for word in rows.iter().flatten().flat_map(|cell| cell.split_whitespace()) {
                prop_assert!(shown.contains(word), "{} in {}", word, text);
            }
        }
    }
}
