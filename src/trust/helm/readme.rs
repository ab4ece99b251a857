//! Turns Markdown into a tree of harmless elements. The tree has no room for HTML, images or attributes, so a page
//! cannot show any.

use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd};
use reqwest::Url;

use super::html;

/// How deep elements may be nested. Each level of a list takes two.
pub(super) const DEPTH_MAX: usize = 24;

/// The most memory for the tree, in bytes. This also limits the size of a page.
pub(super) const TREE_MAX: usize = 2 << 20;

/// With more cells, tables are shown as text. The parser fills short rows, and builds all cells before its first event.
const CELLS_MAX: usize = 100_000;

/// The longest address of a link, in bytes.
const ADDRESS_MAX: usize = 2000;

/// A README, or its beginning.
#[derive(Debug, Default)]
pub(crate) struct Readme {
    pub(crate) parts: Vec<ReadmePart>,
    /// Whether the rest was left out, because it is too long or nested too deep.
    pub(crate) is_cut: bool,
    /// About how much memory the tree takes, in bytes.
    pub(super) bytes: usize,
}

/// A node of the tree.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadmePart {
    Text(String),
    Code(String),
    LineBreak,
    Rule,
    Element(ReadmeElement, Vec<ReadmePart>),
}

/// The elements that a README may have.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadmeElement {
    Paragraph,
    /// A heading with its depth. The first has the depth 1, and none is more than one deeper than the one before.
    Heading(usize),
    Quote,
    CodeBlock,
    Bullets,
    /// A list with its first number.
    Numbers(u64),
    Item,
    /// A table with its number in the README. Its first row is its head.
    Table(usize),
    Row,
    Cell,
    Emphasis,
    Strong,
    Strikethrough,
    /// A link to an absolute `http` or `https` address.
    Link(String),
    /// Anything else, such as an image. Only its text is shown.
    Other,
}

impl Readme {
    /// Parses Markdown. Call this on a blocking thread.
    pub(crate) fn parse(markdown: &str) -> Self {
        let mut builder = ReadmeBuilder::default();
        let mut options = Options::ENABLE_STRIKETHROUGH;
        options.set(Options::ENABLE_TABLES, cells_at_most(markdown) <= CELLS_MAX);
        for event in Parser::new_ext(markdown, options) {
            if builder.open.len() >= DEPTH_MAX || builder.readme.bytes >= TREE_MAX {
                builder.readme.is_cut = true;
                break;
            }
            builder.read(event);
        }
        while !builder.open.is_empty() {
            builder.close();
        }
        builder.readme
    }
}

impl ReadmePart {
    /// Whether it has nothing to read.
    pub(crate) fn is_blank(&self) -> bool {
        match self {
            Self::Text(text) | Self::Code(text) => text.trim().is_empty(),
            Self::LineBreak | Self::Rule => true,
            Self::Element(_, parts) => parts.iter().all(Self::is_blank),
        }
    }
}

#[derive(Default)]
struct ReadmeBuilder<'a> {
    readme: Readme,
    /// The elements that have begun, the outermost first, each with its content so far.
    open: Vec<(Tag<'a>, Vec<ReadmePart>)>,
    /// The levels of the last heading and of those that it is below, as they are written.
    headings: Vec<HeadingLevel>,
    tables: usize,
    /// The lines of the block of HTML that has begun.
    html: String,
}

impl<'a> ReadmeBuilder<'a> {
    fn read(&mut self, event: Event<'a>) {
        match event {
            Event::Start(tag) => self.open.push((tag, Vec::new())),
            Event::Html(line) => self.html.push_str(&line),
            Event::End(TagEnd::HtmlBlock) => {
                for line in html::lines_of(&std::mem::take(&mut self.html)) {
                    if self.readme.bytes >= TREE_MAX {
                        self.readme.is_cut = true;
                        break;
                    }
                    self.add(ReadmePart::Text(line));
                    self.add(ReadmePart::LineBreak);
                }
                self.close();
            }
            Event::End(_) => self.close(),
            Event::Text(text) => self.add(ReadmePart::Text(text.into_string())),
            Event::Code(text) => self.add(ReadmePart::Code(text.into_string())),
            Event::SoftBreak => self.add(ReadmePart::Text(" ".to_owned())),
            Event::HardBreak => self.add(ReadmePart::LineBreak),
            // The cells of a table have no other way to begin a line.
            Event::InlineHtml(html) if html.starts_with("<br") => self.add(ReadmePart::LineBreak),
            Event::InlineHtml(html) if html::is_placeholder(&html) => self.add(ReadmePart::Text(html.into_string())),
            Event::Rule => self.add(ReadmePart::Rule),
            _ => {}
        }
    }

    fn add(&mut self, part: ReadmePart) {
        let text_bytes = match &part {
            ReadmePart::Text(text) | ReadmePart::Code(text) => text.len(),
            ReadmePart::Element(ReadmeElement::Link(address), _) => address.len(),
            _ => 0,
        };
        self.readme.bytes += size_of::<ReadmePart>() + text_bytes;
        match self.open.last_mut() {
            Some((_, parts)) => parts.push(part),
            None => self.readme.parts.push(part),
        }
    }

    /// Ends the innermost element.
    fn close(&mut self) {
        let Some((tag, mut parts)) = self.open.pop() else { return };
        let has_text = !parts.iter().all(ReadmePart::is_blank);
        let is_in_link = self.open.iter().any(|(outer, _)| matches!(outer, Tag::Link { .. }));
        let element = match tag {
            Tag::Paragraph | Tag::HtmlBlock if has_text => ReadmeElement::Paragraph,
            Tag::Heading { level, .. } if has_text => {
                self.headings.retain(|above| *above < level);
                self.headings.push(level);
                ReadmeElement::Heading(self.headings.len())
            }
            Tag::BlockQuote(_) => ReadmeElement::Quote,
            Tag::CodeBlock(_) => ReadmeElement::CodeBlock,
            Tag::List(None) => ReadmeElement::Bullets,
            Tag::List(Some(first)) => ReadmeElement::Numbers(first),
            Tag::Item => ReadmeElement::Item,
            Tag::Table(_) => {
                self.tables += 1;
                ReadmeElement::Table(self.tables)
            }
            Tag::TableHead | Tag::TableRow => ReadmeElement::Row,
            Tag::TableCell => ReadmeElement::Cell,
            Tag::Emphasis => ReadmeElement::Emphasis,
            Tag::Strong => ReadmeElement::Strong,
            Tag::Strikethrough => ReadmeElement::Strikethrough,
            Tag::Link { dest_url, .. } if has_text && !is_in_link => {
                web_address(&dest_url).map_or(ReadmeElement::Other, ReadmeElement::Link)
            }
            _ => ReadmeElement::Other,
        };
        parts.shrink_to_fit();
        self.add(ReadmePart::Element(element, parts));
    }
}

/// An upper bound for the cells of all tables. A table ends at an empty line at the latest.
fn cells_at_most(markdown: &str) -> usize {
    let mut cells = 0;
    for block in markdown.split("\n\n") {
        let mut columns = 0;
        for line in block.split(['\n', '\r']) {
            columns = columns.max(1 + line.matches('|').count());
            cells += columns;
        }
    }
    cells
}

/// An absolute web address in its normal form; `None` for anything else.
fn web_address(written: &str) -> Option<String> {
    if written.len() > ADDRESS_MAX {
        return None;
    }
    let url = Url::parse(written).ok()?;
    // `https://github.com@example.com` only looks like a link to GitHub.
    let has_login = !url.username().is_empty() || url.password().is_some();
    (matches!(url.scheme(), "http" | "https") && !has_login).then(|| url.into())
}
