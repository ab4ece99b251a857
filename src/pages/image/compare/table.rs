//! Finds the differences between two lists, and shows them side by side.

use std::collections::BTreeMap;

use maud::{Markup, html};

use crate::pages::paging::Paging;
use crate::pages::ui::{self, Tone, limited};

/// What all lists of a comparison share.
pub(super) struct Comparison {
    /// The tags or digests of the two images.
    pub(super) names: [String; 2],
    /// The platform that is compared; empty unless it was chosen from an index.
    pub(super) platform: String,
    pub(super) address: String,
    pub(super) paging: Paging,
}

/// Something that two images have different values for. An image that does not have it has no values.
pub(super) struct Difference<K, V> {
    pub(super) key: K,
    pub(super) sides: [Vec<V>; 2],
}

/// The words around a list of differences.
#[derive(Default)]
pub(super) struct ListText {
    pub(super) title: &'static str,
    /// The heading of the first column.
    pub(super) column: &'static str,
    /// Sentences about what could not be compared. With any of them, the list is never called the same.
    pub(super) gaps: Vec<Markup>,
    pub(super) remark: Option<Markup>,
}

impl ListText {
    pub(super) fn new(title: &'static str, column: &'static str) -> Self {
        Self { title, column, ..Self::default() }
    }
}

/// The keys whose values differ, in the order of the keys.
pub(super) fn differing<K: Ord, V: PartialEq>(lists: [impl IntoIterator<Item = (K, V)>; 2]) -> Vec<Difference<K, V>> {
    let mut all = BTreeMap::<K, [Vec<V>; 2]>::new();
    for (side, list) in lists.into_iter().enumerate() {
        for (key, value) in list {
            all.entry(key).or_default()[side].push(value);
        }
    }
    all.into_iter().filter(|(_, [one, other])| one != other).map(|(key, sides)| Difference { key, sides }).collect()
}

impl Comparison {
    /// A sentence that begins with the name of one image.
    pub(super) fn sentence(&self, side: usize, rest: &str) -> Markup {
        html! { (brief(&self.names[side])) " " bdi { (rest) } "." }
    }

    /// A card with one page of differences. `name` renders a key, and `cells` the values of both sides.
    pub(super) fn card<K, V>(
        &self,
        text: &ListText,
        differences: &[Difference<K, V>],
        name: impl Fn(&K) -> Markup,
        cells: impl Fn(&[Vec<V>; 2]) -> [Markup; 2],
    ) -> Markup {
        let page = self.paging.of_list(text.title).find_in_fixed(differences);
        let head = html! { th { (text.column) } @for name in &self.names { th { (brief(name)) } } };
        let rows = html! { @for Difference { key, sides } in page.rows(differences) { tr {
            td.wrap { (name(key)) }
            @let place = if sides.iter().any(Vec::is_empty) { "Only in" } else { "In" };
            @for ((values, cell), image) in sides.iter().zip(cells(sides)).zip(&self.names) {
                @if values.is_empty() {
                    td.side.minor.muted { "–" }
                } @else {
                    td.side.wrap data-label={ (place) " " (ui::short_reference(image)) ":" } { (cell) }
                }
            }
        } } };
        let content = html! {
            @if !text.gaps.is_empty() { (ui::notice(Tone::Warning, &html! { @for gap in &text.gaps { p { (gap) } } })) }
            @if !differences.is_empty() {
                (ui::flowing_table(&format!("Differences: {}", text.title), &head, &rows))
            } @else if text.gaps.is_empty() {
                p { "They are the same." }
            }
            (page.pager(&self.address, "differences"))
            @if let Some(remark) = &text.remark { small { (remark) } }
        };
        let of_platform = if self.platform.is_empty() { "" } else { " of " };
        let title = format!("{}{of_platform}{}", text.title, limited(&self.platform));
        page.anchored(&ui::card(&title, &html! {}, &content))
    }
}

/// Shows texts in full. If each side has one, the part between their common beginning and their common end is marked.
pub(super) fn text_cells<T: AsRef<str>>(sides: &[Vec<T>; 2]) -> [Markup; 2] {
    let (start, end) = match sides.each_ref().map(Vec::as_slice) {
        [[one], [other]] => common_ends(one.as_ref(), other.as_ref()),
        _ => {
            return sides
                .each_ref()
                .map(|texts| html! { @for text in texts { p { code.verbatim { bdi { (text.as_ref()) } } } } });
        }
    };
    sides.each_ref().map(|texts| {
        let text = texts[0].as_ref();
        let (before, rest) = text.split_at(start);
        let (changed, after) = rest.split_at(rest.len() - end);
        html! { p { code.verbatim { bdi { (before) @if !changed.is_empty() { mark { (changed) } } (after) } } } }
    })
}

/// How many bytes two texts have in common at their beginning, and after that at their end. Only whole words count.
fn common_ends(one: &str, other: &str) -> (usize, usize) {
    let is_boundary = |letter: char| !letter.is_alphanumeric();
    let common_bytes = |pairs: &mut dyn Iterator<Item = (&str, &str)>| -> usize {
        pairs.take_while(|(one, other)| one == other).map(|(word, _)| word.len()).sum()
    };
    let start = common_bytes(&mut one.split_inclusive(is_boundary).zip(other.split_inclusive(is_boundary)));
    let [one, other] = [one, other].map(|text| text[start..].split_inclusive(is_boundary).rev());
    (start, common_bytes(&mut one.zip(other)))
}

/// A tag, or the beginning of a digest.
pub(super) fn brief(reference: &str) -> Markup {
    html! { @if reference.contains(':') { (ui::short(reference)) } @else { (reference) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_ends_are_whole_words_and_never_overlap() {
        assert_eq!(common_ends("-Xmx512m -ea", "-Xmx4g -ea"), (1, 3));
        assert_eq!(common_ends("a a a", "a a"), (2, 1));
        assert_eq!(common_ends("é→é", "é→è"), (5, 0));
        assert_eq!(common_ends("", "a"), (0, 0));
    }
}
