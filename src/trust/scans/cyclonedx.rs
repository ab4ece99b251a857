//! CycloneDX, as JSON and as XML. One document can be both an SBOM and a scan.

use std::collections::HashMap;

use quick_xml::events::{BytesStart, Event};

use super::content::Report;
use super::json::Json;
use super::ratings::{GITHUB, Rating, Ratings};
use super::tables::{Package, ROWS_MAX, Vulnerability, cleaned};

const FORMAT: &str = "CycloneDX";

/// How deeply components are nested in JSON, and elements in XML.
const COMPONENTS_DEPTH: usize = 8;
const ELEMENTS_DEPTH: usize = 64;

/// The most packages and other ids of one vulnerability.
const AFFECTED_MAX: usize = 1000;

/// The most names of the image that are read.
const NAMES_MAX: usize = 16;

/// The most bytes of the text of an XML element.
const TEXT_MAX: usize = 64 << 10;

#[derive(Default)]
struct Component {
    reference: String,
    kind: String,
    group: String,
    name: String,
    version: String,
    url: String,
    /// The source package that it was built from.
    source: String,
    /// Whether it is an operating system or a file in which Trivy has found packages.
    is_target: bool,
    /// Before version 1.4, vulnerabilities are inside their component.
    advisories: Vec<Advisory>,
}

/// What a finding needs to know about its component.
struct KnownComponent {
    name: String,
    version: String,
    /// Such as `debian`; empty unless it is the package of a distribution.
    distribution: String,
}

#[derive(Default)]
struct Advisory {
    id: String,
    aliases: Vec<String>,
    /// The database in which it was found.
    source: String,
    ratings: Ratings,
    recommendation: String,
    state: String,
    /// The references of components.
    affects: Vec<String>,
}

/// A document while it is read.
struct Bom<'a> {
    report: &'a mut Report,
    /// By their references.
    components: HashMap<String, KnownComponent>,
}

impl Bom<'_> {
    fn add_component(&mut self, component: Component) {
        let Component { reference, kind, group, name, version, url, source, is_target, .. } = component;
        if kind == "file" || is_target || self.report.note_image(&url) {
            return;
        }
        let separator = if url.starts_with("pkg:maven/") { ':' } else { '/' };
        let name = if group.is_empty() { name } else { format!("{group}{separator}{name}") };
        self.report.add_package(Package::new(&name, &version, &url).built_from(&source));
        if !reference.is_empty() && self.components.len() < ROWS_MAX {
            let [name, version, distribution] = [&name, &version, distribution(&url)].map(|it| cleaned(it).collect());
            self.components.insert(reference, KnownComponent { name, version, distribution });
        }
    }

    /// Adds the vulnerabilities inside a component, which need not have a reference.
    fn add_enclosed(&mut self, component: &mut Component) {
        const ENCLOSING: &str = "\0";
        for advisory in component.advisories.drain(..) {
            let [name, version] = [&component.name, &component.version].map(|text| cleaned(text).collect());
            self.components.insert(ENCLOSING.to_owned(), KnownComponent { name, version, distribution: String::new() });
            self.add_advisory(Advisory { affects: vec![ENCLOSING.to_owned()], ..advisory });
        }
    }

    fn add_advisory(&mut self, advisory: Advisory) {
        let Advisory { id, aliases, source, ratings, recommendation, state, mut affects } = advisory;
        if ["not_affected", "false_positive", "resolved", "resolved_with_pedigree"].contains(&state.as_str()) {
            return;
        }
        self.report.summary.is_partial |= affects.len() >= AFFECTED_MAX;
        if affects.is_empty() {
            affects.push(String::new());
        }
        let aliases = Vec::from_iter(aliases.into_iter().filter(|alias| *alias != id)).join(", ");
        let fixes = fixes(&recommendation);
        let known = Vec::from_iter(affects.iter().map(|reference| self.components.get(reference)));
        // Trivy merges the findings in packages of the distribution and of languages, and names the source of only one.
        let of_distribution = known.iter().flatten().filter(|component| !component.distribution.is_empty()).count();
        let is_merged = 0 < of_distribution && of_distribution < known.iter().flatten().count();
        let of_source = ratings.severity(&id, &source);
        for (reference, component) in affects.iter().zip(known) {
            let package = component.map_or(reference, |component| &component.name);
            let version = component.map_or("", |component| &component.version);
            let fixed =
                if fixes.is_empty() { &recommendation } else { fixes.get(&**package).map_or("", String::as_str) };
            let severity = match component {
                Some(component) if is_merged && component.distribution.is_empty() => ratings.severity(&id, GITHUB),
                Some(component) if is_merged => ratings.severity(&id, &component.distribution),
                _ => of_source,
            };
            self.report.add_finding(Vulnerability { severity, id: &id, aliases: &aliases, package, version, fixed });
        }
    }

    fn finish(self) {
        self.report.summary.format = FORMAT;
        // Trivy writes an empty list of vulnerabilities even if it has not looked for any.
        if self.report.summary.tool == "grype" || self.report.is_attested_scan() {
            self.report.mark_as_scan();
        }
    }

    fn add_components(&mut self, list: Json<'_>, depth: usize) {
        list.each(|component| {
            let [inner, properties, fields @ ..] =
                component.fields(["components", "properties", "bom-ref", "type", "group", "name", "version", "purl"]);
            let [reference, kind, group, name, version, url] = fields.map(|field| field.text().into_owned());
            let mut component = Component { reference, kind, group, name, version, url, ..Component::default() };
            each_of_trivy(properties, |name, value| match name {
                "SrcName" => component.source = value.to_owned(),
                "Class" => component.is_target = true,
                _ => {}
            });
            self.add_component(component);
            if depth < COMPONENTS_DEPTH {
                self.add_components(inner, depth + 1);
            } else {
                self.report.summary.is_partial |= inner.is_list();
            }
        });
    }
}

/// The distribution in a package URL; empty for the package of a language.
fn distribution(url: &str) -> &str {
    let path = ["pkg:apk/", "pkg:deb/", "pkg:rpm/"].into_iter().find_map(|beginning| url.strip_prefix(beginning));
    path.and_then(|path| path.split('/').next()).unwrap_or_default()
}

/// The fixed versions by package. Trivy writes `Upgrade NAME to version VERSION` for each. If an image has several versions of a
/// package, it does not say which fix is for which.
fn fixes(recommendation: &str) -> HashMap<&str, String> {
    let mut fixes = HashMap::<&str, String>::new();
    let parts = recommendation.split("; ").take(AFFECTED_MAX);
    for (package, version) in parts.filter_map(|part| part.strip_prefix("Upgrade ")?.split_once(" to version ")) {
        let versions = fixes.entry(package).or_default();
        if !versions.is_empty() {
            versions.push_str(", ");
        }
        versions.push_str(version);
    }
    fixes
}

/// Calls `each` with the name and the value of the properties that Trivy has added.
fn each_of_trivy(properties: Json<'_>, mut each: impl FnMut(&str, &str)) {
    properties.each(|property| {
        let [name, value] = property.texts(["name", "value"]);
        if let Some(name) = name.strip_prefix("aquasecurity:trivy:") {
            each(name, &value);
        }
    });
}

/// Notes which image a document describes.
fn note_image(image: Json<'_>, report: &mut Report) {
    let [url, properties] = image.fields(["purl", "properties"]);
    report.note_image(&url.text());
    let mut names = Vec::new();
    let mut id = String::new();
    each_of_trivy(properties, |name, value| match name {
        "RepoDigest" if names.len() < NAMES_MAX => names.push(value.to_owned()),
        "ImageID" => id = value.to_owned(),
        _ => {}
    });
    report.set_image(&names.join(", "), &id);
}

fn push(list: &mut Vec<String>, text: &str) {
    if list.len() < AFFECTED_MAX {
        list.push(text.to_owned());
    }
}

pub(super) fn read(document: Json<'_>, report: &mut Report) {
    let [metadata, components, vulnerabilities] = document.fields(["metadata", "components", "vulnerabilities"]);
    let [timestamp, tools, image] = metadata.fields(["timestamp", "tools", "component"]);
    report.set_time(&timestamp.text());
    note_image(image, report);
    // Before version 1.5, the tools are a list.
    for tools in [tools, tools.get("components")] {
        tools.each(|tool| report.set_tool(&tool.get("name").text()));
    }
    let mut bom = Bom { report, components: HashMap::new() };
    bom.add_components(components, 0);
    vulnerabilities.each(|vulnerability| {
        let [id, source, references, ratings, recommendation, analysis, affects] =
            vulnerability.fields(["id", "source", "references", "ratings", "recommendation", "analysis", "affects"]);
        let [id, source, recommendation, state] =
            [id, source.get("name"), recommendation, analysis.get("state")].map(|it| it.text().into_owned());
        let mut advisory = Advisory { id, source, recommendation, state, ..Advisory::default() };
        references.each(|other| push(&mut advisory.aliases, &other.get("id").text()));
        ratings.each(|rating| {
            let [source, method, severity] = rating.fields(["source", "method", "severity"]);
            let [vendor, method, severity] = [source.get("name"), method, severity].map(|it| it.text().into_owned());
            advisory.ratings.add(Rating { vendor, method, severity });
        });
        affects.each(|target| push(&mut advisory.affects, &target.get("ref").text()));
        bom.add_advisory(advisory);
    });
    bom.finish();
}

/// Entities that a document declares are not expanded.
pub(super) fn read_xml(xml: &str, report: &mut Report) {
    let mut reader = quick_xml::Reader::from_str(xml);
    reader.config_mut().expand_empty_elements = true;
    let mut bom = Bom { report, components: HashMap::new() };
    let mut open = OpenElements::default();
    let mut text = String::new();
    let mut path = Vec::<String>::new();
    let is_whole = loop {
        match reader.read_event() {
            Ok(Event::Start(element)) => {
                let name = element.local_name().as_ref().to_owned();
                if path.len() == ELEMENTS_DEPTH || (path.is_empty() && name != "bom") {
                    break false;
                }
                if name == "component" {
                    let [reference, kind] = ["bom-ref", "type"].map(|name| attribute(&element, name));
                    open.components.push(Component { reference, kind, ..Component::default() });
                }
                path.push(name);
                text.clear();
            }
            Ok(Event::Text(part)) if text.len() < TEXT_MAX => text += &part,
            Ok(Event::CData(part)) if text.len() < TEXT_MAX => text += &part,
            Ok(Event::GeneralRef(name)) if text.len() < TEXT_MAX => {
                let entity = format!("&{};", &*name);
                text += &quick_xml::escape::unescape(&entity).unwrap_or_default();
            }
            Ok(Event::End(_)) => {
                open.close(&Vec::from_iter(path.iter().map(String::as_str)), text.trim(), &mut bom);
                text.clear();
                path.pop();
                if path.is_empty() {
                    break true;
                }
            }
            Ok(Event::Eof) | Err(_) => break false,
            Ok(_) => {}
        }
    };
    if is_whole {
        bom.finish();
    } else {
        *report = Report::default();
    }
}

/// What the XML elements that have not ended yet describe.
#[derive(Default)]
struct OpenElements {
    components: Vec<Component>,
    advisory: Advisory,
    rating: Rating,
}

impl OpenElements {
    fn close(&mut self, path: &[&str], text: &str, bom: &mut Bom<'_>) {
        if let ([.., "component"], Some(component)) = (path, self.components.last_mut()) {
            bom.add_enclosed(component);
        }
        match (path, self.components.last_mut()) {
            (["bom", "metadata", "timestamp"], _) => bom.report.set_time(text),
            (["bom", "metadata", "tools", .., "component" | "tool", "name"], _) => bom.report.set_tool(text),
            (["bom", "metadata", "component", "purl"], _) => _ = bom.report.note_image(text),
            ([.., "component", "group"], Some(component)) => component.group = text.to_owned(),
            ([.., "component", "name"], Some(component)) => component.name = text.to_owned(),
            ([.., "component", "version"], Some(component)) => component.version = text.to_owned(),
            ([.., "component", "purl"], Some(component)) => component.url = text.to_owned(),
            (["bom", "components", "component"] | ["bom", "components", .., "components", "component"], _) => {
                self.components.pop().into_iter().for_each(|component| bom.add_component(component));
            }
            ([.., "component"], _) => _ = self.components.pop(),
            ([.., "vulnerability", "id"], _) => self.advisory.id = text.to_owned(),
            ([.., "vulnerability", "references", "reference", "id"], _) => push(&mut self.advisory.aliases, text),
            ([.., "vulnerability", "source", "name"], _) => self.advisory.source = text.to_owned(),
            ([.., "ratings", "rating", "source", "name"], _) => self.rating.vendor = text.to_owned(),
            ([.., "ratings", "rating", "method"], _) => self.rating.method = text.to_owned(),
            ([.., "ratings", "rating", "severity"], _) => self.rating.severity = text.to_owned(),
            ([.., "ratings", "rating"], _) => self.advisory.ratings.add(std::mem::take(&mut self.rating)),
            ([.., "vulnerability", "recommendation"], _) => self.advisory.recommendation = text.to_owned(),
            ([.., "vulnerability", "analysis", "state"], _) => self.advisory.state = text.to_owned(),
            ([.., "vulnerability", "affects", "target", "ref"], _) => push(&mut self.advisory.affects, text),
            ([.., "vulnerability"], Some(component))
                if self.advisory.affects.is_empty() && component.advisories.len() < AFFECTED_MAX =>
            {
                component.advisories.push(std::mem::take(&mut self.advisory));
            }
            ([.., "vulnerability"], _) => bom.add_advisory(std::mem::take(&mut self.advisory)),
            _ => {}
        }
    }
}

fn attribute(element: &BytesStart<'_>, name: &str) -> String {
    let value = element.try_get_attribute(name).ok().flatten().map(|attribute| attribute.value).unwrap_or_default();
    quick_xml::escape::unescape(&value).unwrap_or_default().into_owned()
}
