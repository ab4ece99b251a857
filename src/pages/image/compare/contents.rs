//! Compares what two images are made of: their configurations, a chart's values, their layers and their annotations.

use std::collections::BTreeSet;
use std::time::Duration;

use bytesize::ByteSize;
use maud::{Markup, html};
use serde_json::Value;
use similar::TextDiff;

use super::table::{Comparison, Difference, ListText, differing, text_cells};
use crate::pages::image::configuration::{field_name, lines};
use crate::pages::image::stored::Image;
use crate::pages::ui::{self, Tone};
use crate::registry::image::Artifact;
use crate::registry::view::{Purpose, Repository};
use crate::trust::inspection::Examiner;

/// How many unchanged lines of the values are shown around a change.
const CONTEXT_LINES: usize = 2;

/// After this time, the rest of the values is shown as one change.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// The cards for the configurations, the values and the layers.
pub(super) fn compare(
    comparison: &Comparison,
    examiner: &Examiner,
    repository: &Repository,
    images: &[Image; 2],
) -> Markup {
    if images.iter().any(|image| !image.manifest.manifests.is_empty()) {
        let advice = "An index has no images for a platform to compare. Compare its entries by their digests.";
        return ui::note(Tone::Warning, advice);
    }
    let are_charts = images.iter().all(|image| Artifact::of(&image.manifest) == Artifact::Chart);
    let [settings, other_fields] = configuration(comparison, images, are_charts);
    html! {
        (settings)
        @if are_charts {
            (other_fields)
            (values(comparison, examiner, repository, images))
            (layers(comparison, images))
        } @else {
            (layers(comparison, images))
            (other_fields)
        }
    }
}

/// The card for the settings of the containers, and the card for all other fields of the configurations.
fn configuration(comparison: &Comparison, images: &[Image; 2], are_charts: bool) -> [Markup; 2] {
    let card = |text: &ListText, differences: &[Difference<(&str, String), String>]| {
        comparison.card(text, differences, |(field, _)| field_name(field), text_cells)
    };
    let has_settings = images.iter().any(|image| image.config["config"].is_object());
    let title = match (are_charts, has_settings) {
        (true, _) => "Chart metadata",
        (false, true) => "Other configuration",
        (false, false) => "Configuration",
    };
    let mut text = ListText::new(title, "Field");
    let [one, other] = images.each_ref().map(|image| image.manifest.config.as_ref().map(|config| config.digest));
    for (side, image) in images.iter().enumerate() {
        if one != other && image.manifest.config.is_some() && !image.config.is_object() {
            let problem = "has a configuration that is missing, too large or unreadable, so it is not compared";
            text.gaps.push(comparison.sentence(side, problem));
        }
    }
    if !text.gaps.is_empty() {
        return [html! {}, card(&ListText { title: "Configuration", ..text }, &[])];
    }

    let settings = differing(images.each_ref().map(|image| keyed_lines(&image.config["config"])));
    let others = differing(images.each_ref().map(|image| {
        let is_shown_as_settings = image.config["config"].is_object();
        keyed_lines(&image.config).filter(move |((field, _), _)| *field != "config" || !is_shown_as_settings)
    }));
    if one != other && settings.is_empty() && others.is_empty() {
        text.remark =
            Some(html! { "The files only differ in how they are written, such as in order or empty fields." });
    }
    [html! { @if has_settings { (card(&ListText::new("Settings", "Setting"), &settings)) } }, card(&text, &others)]
}

fn keyed_lines(object: &Value) -> impl Iterator<Item = ((&str, String), String)> {
    lines(object).into_iter().map(|line| ((line.field, line.key), line.text))
}

fn values(comparison: &Comparison, examiner: &Examiner, repository: &Repository, charts: &[Image; 2]) -> Markup {
    let mut text = ListText::new("Values", "Line");
    text.remark = Some(html! { "Only values.yaml is compared, and not the templates or other files." });
    let mut texts = Vec::new();
    for (side, chart) in charts.iter().enumerate() {
        let mut add_gap = |problem: &str| text.gaps.push(comparison.sentence(side, problem));
        // The client gets parts of a file as they are, so the audit log notes that as a download.
        match examiner.helm_files(repository, chart.digest, Purpose::Download).as_deref() {
            Err(reason) => add_gap(&format!("cannot be compared, because {reason}")),
            Ok(files) => match &files.values {
                None if files.is_incomplete => add_gap("cannot be compared, because its archive cannot be unpacked"),
                None => texts.push(String::new()),
                Some(values) => {
                    if values.is_cut {
                        add_gap("has long values, of which only the beginning is compared");
                    }
                    texts.push(values.text.clone());
                }
            },
        }
    }
    let differences = match &texts[..] {
        [one, other] => changed_passages(one, other),
        _ => Vec::new(),
    };
    comparison.card(&text, &differences, |line| html! { "From line " (line) }, text_cells)
}

/// The passages that differ, each with the number of its first line in `one`.
fn changed_passages(one: &str, other: &str) -> Vec<Difference<usize, String>> {
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(one, other);
    let mut passages = Vec::new();
    for group in diff.grouped_ops(CONTEXT_LINES) {
        let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
        let sides = [
            diff.old_slices().get(first.old_range().start..last.old_range().end),
            diff.new_slices().get(first.new_range().start..last.new_range().end),
        ];
        let sides = sides.map(|lines| Vec::from_iter(lines.map(<[&str]>::concat).filter(|text| !text.is_empty())));
        passages.push(Difference { key: first.old_range().start + 1, sides });
    }
    passages
}

/// Layers are compared by their places, because a later one overwrites the files of an earlier one.
fn layers(comparison: &Comparison, images: &[Image; 2]) -> Markup {
    let layers = images.each_ref().map(|image| Vec::from_iter(image.layers()));
    let differences = differing(layers.each_ref().map(|layers| {
        (1_usize..).zip(layers).map(|(number, (layer, origin))| (number, (layer.digest, layer.size, *origin)))
    }));
    let others = BTreeSet::from_iter(layers[1].iter().map(|(layer, _)| layer.digest));
    let shared = Vec::from_iter(layers[0].iter().filter(|(layer, _)| others.contains(&layer.digest)));
    let bytes = shared.iter().map(|(layer, _)| layer.size).fold(0, u64::saturating_add);
    let count = ui::counted(shared.len() as u64, "layer", "layers");
    let remark = html! { "They have " (count) " in common (" (ByteSize(bytes)) ")." };
    comparison.card(
        &ListText { remark: Some(remark), ..ListText::new("Layers", "Layer") },
        &differences,
        |number| html! { "Layer " (number) },
        |sides| {
            sides.each_ref().map(|layers| {
                html! { @for (digest, size, origin) in layers {
                    p { code.verbatim { bdi { (origin) } } }
                    small { (ui::short(&digest.to_string())) " · " (ByteSize(*size)) }
                } }
            })
        },
    )
}

/// The card for the annotations of two images and of their `parts` for one platform; nothing if there are none.
pub(super) fn annotations(comparison: &Comparison, images: &[Image; 2], parts: &[Image; 2]) -> Markup {
    let lists = [0, 1].map(|side| {
        let mut all = Vec::from_iter(images[side].manifest.annotations.iter());
        if parts[side].digest != images[side].digest {
            all.extend(parts[side].manifest.annotations.iter());
        }
        all
    });
    if lists.iter().all(Vec::is_empty) {
        return html! {};
    }
    let text = ListText::new("Annotations", "Name");
    comparison.card(&text, &differing(lists), |name| html! { code { bdi { (name) } } }, text_cells)
}
