//! The parts of the manual that are generated from the code. A test compares each; with `UPDATE_DOCS=1`, it rewrites it.

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, ensure};

/// Compares a whole file, given by its path in the repository.
pub fn file(file: &str, wanted: &str) -> anyhow::Result<()> {
    if env::var_os("UPDATE_DOCS").is_some() {
        return fs::write(path(file), wanted).context(file.to_owned());
    }
    ensure!(read(file)? == wanted, "{file} is out of date: run this test with UPDATE_DOCS=1");
    Ok(())
}

/// Compares the part of a page between `<!-- generated: NAME -->` and `<!-- end -->`.
pub fn part(page: &str, name: &str, wanted: &str) -> anyhow::Result<()> {
    let text = read(page)?;
    let mark = format!("<!-- generated: {name} -->\n");
    let (before, rest) = text.split_once(&mark).with_context(|| format!("{page} lacks {mark}"))?;
    let (_, after) = rest.split_once("<!-- end -->").with_context(|| format!("{page}: {name} has no end"))?;
    file(page, &format!("{before}{mark}\n{}\n\n<!-- end -->{after}", wanted.trim()))
}

/// A table in Markdown, followed by an empty line. Nothing if there are no rows.
pub fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let line = |cells: [String; N]| {
        format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|").replace('\n', " ")).join(" | "))
    };
    let rows: String = rows.into_iter().map(line).collect();
    if rows.is_empty() {
        return rows;
    }
    format!("{}{}{rows}\n", line(head.map(str::to_owned)), line(["---"; N].map(str::to_owned)))
}

/// A link to a heading of the same page.
pub fn link(text: &str, heading: &str) -> String {
    let anchor = heading.to_lowercase().replace(' ', "-");
    format!("[{text}](#{})", anchor.replace(|letter: char| !letter.is_alphanumeric() && !"-_".contains(letter), ""))
}

/// A help text as Markdown. Options, patterns and placeholders become code, because renderers would change or hide them.
pub fn prose(help: &str) -> String {
    let word = |word: &str| {
        let bare = word.trim_start_matches('(').trim_end_matches([' ', '\n', '.', ',', ';', ':', ')']);
        let is_code = bare.starts_with("--") || bare.contains(['*', '<', '$']) || bare.contains("://");
        if is_code { word.replacen(bare, &format!("`{bare}`"), 1) } else { word.to_owned() }
    };
    let parts = help.split('`').enumerate().map(|(number, part)| match number % 2 {
        0 => part.split_inclusive([' ', '\n']).map(word).collect(),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

fn read(file: &str) -> anyhow::Result<String> {
    fs::read_to_string(path(file)).context(file.to_owned())
}
