//! Divides a list into pages. A link names the row after which its page begins, so that rows which come or go in the meantime
//! do not make others repeat or disappear.

use std::ops::Range;

use actix_web::HttpRequest;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use maud::{Markup, html};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::addresses::ROWS;
use super::ui;
use crate::http::request::query;

/// The page of a list that a request asks for.
#[derive(Debug, Clone)]
pub(super) struct Paging {
    /// An encoded [`Position`]; empty for the first page.
    after: String,
    /// If the page has several lists: the one that the position is in, and this one.
    asked_list: String,
    list: String,
    rows_max: usize,
}

/// A place between two rows: a sort key, and how many of the rows with that key are before the place.
type Position<K> = (K, usize);

/// One page of a list.
#[derive(Debug)]
pub(super) struct ListPage {
    range: Range<usize>,
    total: usize,
    list: String,
    /// The values of the parameter `after` for the pages before and after it.
    previous: Option<String>,
    next: Option<String>,
}

impl Paging {
    pub(super) fn of(request: &HttpRequest) -> Self {
        Self {
            after: query(request, "after").unwrap_or_default().into_owned(),
            asked_list: query(request, "list").unwrap_or_default().into_owned(),
            list: String::new(),
            rows_max: ROWS,
        }
    }

    /// For one of several lists on a page, by its title.
    pub(super) fn of_list(&self, title: &str) -> Self {
        Self { list: title.to_lowercase().replace(' ', "-"), ..self.clone() }
    }

    /// Has this many rows on a page, instead of [`ROWS`].
    pub(super) fn with_rows(self, rows_max: usize) -> Self {
        Self { rows_max, ..self }
    }

    /// Finds the page among `all` rows, which are sorted by `key`. The key of a row should not depend on other rows.
    pub(super) fn find<T, K: Ord + Serialize + DeserializeOwned>(&self, all: &[T], key: impl Fn(&T) -> K) -> ListPage {
        debug_assert!(all.is_sorted_by_key(&key), "the rows of a list are not sorted by their keys");
        let first_with = |wanted: &K| all.partition_point(|row| key(row) < *wanted);
        let position = if self.list == self.asked_list { decode::<K>(&self.after) } else { None };
        let mut start = match position {
            Some((last, count)) => {
                first_with(&last).saturating_add(count).min(all.partition_point(|row| key(row) <= last))
            }
            None => 0,
        };
        // The rest may have been deleted since the link was made.
        if start == all.len() {
            start = start.saturating_sub(self.rows_max);
        }
        let end = all.len().min(start + self.rows_max);

        let link_to = |first: usize| match all[..first].last().map(&key) {
            Some(last) => encode(&(&last, first - first_with(&last))),
            None => String::new(),
        };
        ListPage {
            range: start..end,
            total: all.len(),
            list: self.list.clone(),
            previous: (start > 0).then(|| link_to(start.saturating_sub(self.rows_max))),
            next: (end < all.len()).then(|| link_to(end)),
        }
    }

    /// Finds the page among rows that have a fixed order but no key, such as the layers of an image.
    pub(super) fn find_in_fixed<T>(&self, all: &[T]) -> ListPage {
        self.find(all, |_| ())
    }
}

impl ListPage {
    /// Its part of the rows in which it was found.
    pub(super) fn rows<'a, T>(&self, all: &'a [T]) -> &'a [T] {
        &all[self.range.clone()]
    }

    /// The number of rows on all pages.
    pub(super) fn total(&self) -> usize {
        self.total
    }

    /// Says which rows it has, and links to its neighbours. `address` is that of the first page; `one` and `several` say what
    /// a row is.
    pub(super) fn footer(&self, address: &str, one: &str, several: &str) -> Markup {
        let Range { start, end } = self.range;
        let summary = html! {
            @if !self.is_whole() { (ui::number(start as u64 + 1)) " to " (ui::number(end as u64)) " of " }
            (ui::counted(self.total as u64, one, several))
        };
        let separator = if address.contains('?') { '&' } else { '?' };
        let link = |after: &String| match self.list.as_str() {
            "" => format!("{address}{separator}after={after}"),
            list => format!("{address}{separator}list={list}&after={after}#{list}"),
        };
        ui::pager(summary, self.previous.as_ref().map(link), self.next.as_ref().map(link))
    }

    /// The [footer](Self::footer) if there are other pages, and otherwise nothing.
    pub(super) fn pager(&self, address: &str, several: &str) -> Markup {
        html! { @if !self.is_whole() { (self.footer(address, several, several)) } }
    }

    /// Makes one of [several lists](Paging::of_list) the target of its own links.
    pub(super) fn anchored(&self, list: &Markup) -> Markup {
        html! { div id=(self.list) { (list) } }
    }

    fn is_whole(&self) -> bool {
        self.range.len() == self.total
    }
}

fn encode<K: Serialize>(position: &Position<K>) -> String {
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(position).expect("a sort key has no maps"))
}

/// `None` for a text that is no position in this list, which then begins with its first page.
fn decode<K: DeserializeOwned>(text: &str) -> Option<Position<K>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(all: &[u32], after: Option<String>) -> ListPage {
        let after = after.unwrap_or_default();
        Paging { after, asked_list: String::new(), list: String::new(), rows_max: 2 }.find(all, |row| row / 10)
    }

    #[test]
    fn the_next_page_stays_when_earlier_rows_come_or_go() {
        let next = page(&[30, 40, 50, 60, 70], None).next;
        for all in [&[10, 20, 30, 40, 50, 60, 70][..], &[30, 50, 60, 70], &[50, 60]] {
            assert_eq!(page(all, next.clone()).rows(all), [50, 60], "{all:?}");
        }
    }

    #[test]
    fn rows_with_the_same_key_are_each_on_one_page_in_both_directions() {
        let all = [10, 11, 12, 13, 14, 20];
        let second = page(&all, page(&all, None).next);
        let third = page(&all, second.next.clone());
        assert_eq!([second.rows(&all), third.rows(&all)], [[12, 13], [14, 20]]);
        assert_eq!(third.next, None);
        assert_eq!(page(&all, third.previous).rows(&all), [12, 13]);
        assert_eq!(page(&all, second.previous).rows(&all), [10, 11]);
    }

    #[test]
    fn any_position_leads_to_a_page_with_rows() {
        let all = [10, 20, 30];
        assert_eq!(page(&all, Some(encode(&(3, usize::MAX)))).rows(&all), [20, 30]);
        assert_eq!(page(&all, Some(encode(&("other", 1)))).rows(&all), [10, 20]);
        assert_eq!(page(&[], Some(encode(&(3, 1)))).total(), 0);
    }
}
