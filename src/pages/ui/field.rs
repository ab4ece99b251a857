//! A field of a form, with the error in its text beside it.

use maud::{Markup, Render, html};

use super::capitalized;

/// A field for one line of text, in a `form.filters` or a `form.fields`.
#[derive(Default)]
pub(in crate::pages) struct TextField<'a> {
    pub(in crate::pages) label: &'a str,
    /// The name of its parameter.
    pub(in crate::pages) name: &'a str,
    /// What was typed, also if it is wrong.
    pub(in crate::pages) value: Option<&'a str>,
    pub(in crate::pages) placeholder: Option<&'a str>,
    /// A sentence about what to type.
    pub(in crate::pages) hint: Option<&'a str>,
    pub(in crate::pages) is_required: bool,
    /// What is wrong with the value, as a message without the name of the field.
    pub(in crate::pages) error: Option<&'a str>,
}

impl<'a> TextField<'a> {
    pub(in crate::pages) fn new(label: &'a str, name: &'a str, value: Option<&'a str>) -> Self {
        Self { label, name, value, ..Self::default() }
    }
}

impl Render for TextField<'_> {
    fn render(&self) -> Markup {
        html! { label {
            (self.label)
            input name=(self.name) value=[self.value] placeholder=[self.placeholder] autocapitalize="none"
                required[self.is_required] aria-invalid=[self.error.map(|_| "true")];
            @if let Some(error) = self.error {
                small.mistake role="alert" { (capitalized(error.trim_end_matches('.'))) "." }
            }
            @if let Some(hint) = self.hint { small { (hint) } }
        } }
    }
}
