//! Picks fields out of JSON without building a tree, which would take twenty times the size of a large report. A field that is
//! missing or has another type reads as empty, and so does everything once the [`budget`] is used up.

use std::borrow::Cow;
use std::fmt;

use serde::Deserializer as _;
use serde::de::{Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::budget;

/// The text of a valid JSON value; empty if there is none.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Json<'a>(&'a str);

impl<'a> Json<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        if !budget::may_read(text) {
            return None;
        }
        serde_json::from_str::<&RawValue>(text).ok().map(|value| Self(value.get()))
    }

    pub(super) fn raw(self) -> &'a str {
        self.0
    }

    pub(super) fn exists(&self) -> bool {
        !matches!(self.0, "" | "null")
    }

    pub(super) fn is_text(self) -> bool {
        self.0.starts_with('"')
    }

    pub(super) fn is_list(self) -> bool {
        self.0.starts_with('[')
    }

    /// A string, or the digits of a number.
    pub(super) fn text(self) -> Cow<'a, str> {
        if !budget::may_read(self.0) {
            return "".into();
        }
        match self.0.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            Some(inside) if inside.contains('\\') => serde_json::from_str(self.0).map_or(inside.into(), Cow::Owned),
            Some(inside) => inside.into(),
            None if self.0.starts_with(|first: char| first.is_ascii_digit()) => self.0.into(),
            None => "".into(),
        }
    }

    /// Several fields of an object, in one pass over it.
    pub(super) fn fields<const N: usize>(self, names: [&str; N]) -> [Self; N] {
        let mut found = [Self::default(); N];
        if self.0.starts_with('{') {
            self.visit(|name, value| {
                let name = name.text();
                if let Some(position) = names.iter().position(|wanted| *wanted == name) {
                    found[position] = value;
                }
            });
        }
        found
    }

    /// [`Json::fields`] as texts.
    pub(super) fn texts<const N: usize>(self, names: [&str; N]) -> [Cow<'a, str>; N] {
        self.fields(names).map(Self::text)
    }

    pub(super) fn get(self, name: &str) -> Self {
        self.fields([name])[0]
    }

    /// Calls `each` for the elements of a list.
    pub(super) fn each(self, mut each: impl FnMut(Self)) {
        if self.is_list() {
            self.visit(|_, element| each(element));
        }
    }

    /// What `text` makes of the first elements of a list, with commas between them.
    pub(super) fn joined(self, text: impl Fn(Self) -> Cow<'a, str>) -> String {
        const JOINED_MAX: usize = 16;
        let mut texts = Vec::new();
        self.each(|element| texts.extend(Some(text(element)).filter(|it| !it.is_empty() && texts.len() < JOINED_MAX)));
        texts.join(", ")
    }

    fn visit(self, each: impl FnMut(Self, Self)) {
        if budget::may_read(self.0) {
            // The text is valid, so this only fails when the budget is used up.
            let _ = serde_json::Deserializer::from_str(self.0).deserialize_any(Members(each));
        }
    }
}

/// Passes on the members of an object with their names, or the elements of a list.
struct Members<F>(F);

impl<'a, F: FnMut(Json<'a>, Json<'a>)> Visitor<'a> for Members<F> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object or a list")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut object: A) -> Result<(), A::Error> {
        while let Some((name, value)) = object.next_entry::<&RawValue, &RawValue>()? {
            self.0(Json(name.get()), Json(value.get()));
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'a>>(mut self, mut list: A) -> Result<(), A::Error> {
        while let Some(element) = list.next_element::<&RawValue>()? {
            self.0(Json::default(), Json(element.get()));
            if budget::is_used_up() {
                return Err(A::Error::custom("the budget is used up"));
            }
        }
        Ok(())
    }
}
