//! CycloneDX, as JSON and as XML. One document can be both an SBOM and a scan.

use std::collections::HashMap;

use quick_xml::events::{BytesStart, Event};

use super::content::Report;
use super::json::Json;
use super::tables::{Package, ROWS_MAX, Severity, Vulnerability, cleaned};

const FORMAT: &str = "CycloneDX";

/// How deeply components are nested in JSON, and elements in XML.
const COMPONENTS_DEPTH: usize = 8;
const ELEMENTS_DEPTH: usize = 64;

/// The most packages and other ids of one vulnerability.
const AFFECTED_MAX: usize = 1000;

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
}

#[derive(Default)]
struct Advisory {
    id: String,
    aliases: Vec<String>,
    /// The worst of its ratings.
    severity: Option<Severity>,
    recommendation: String,
    state: String,
    /// The references of components.
    affects: Vec<String>,
}

impl Advisory {
    fn rate(&mut self, word: &str) {
        self.severity = self.severity.into_iter().chain([Severity::of(word)]).min();
    }
}

/// A document while it is read.
struct Bom<'a> {
    report: &'a mut Report,
    /// The name and version of each component, by its reference.
    components: HashMap<String, (String, String)>,
}

impl Bom<'_> {
    fn add_component(&mut self, Component { reference, kind, group, name, version, url }: Component) {
        if kind == "file" || self.report.note_image(&url) {
            return;
        }
        let separator = if url.starts_with("pkg:maven/") { ':' } else { '/' };
        let name = if group.is_empty() { name } else { format!("{group}{separator}{name}") };
        self.report.add_package(Package::new(&name, &version, &url));
        if !reference.is_empty() && self.components.len() < ROWS_MAX {
            self.components.insert(reference, (cleaned(&name).collect(), cleaned(&version).collect()));
        }
    }

    fn add_advisory(&mut self, Advisory { id, aliases, severity, recommendation, state, mut affects }: Advisory) {
        if ["not_affected", "false_positive", "resolved", "resolved_with_pedigree"].contains(&state.as_str()) {
            return;
        }
        self.report.summary.is_partial |= affects.len() >= AFFECTED_MAX;
        if affects.is_empty() {
            affects.push(String::new());
        }
        let aliases = Vec::from_iter(aliases.into_iter().filter(|alias| *alias != id)).join(", ");
        // Trivy writes `Upgrade NAME to version VERSION` for each package.
        let fixes: HashMap<&str, &str> = (recommendation.split("; ").take(AFFECTED_MAX))
            .filter_map(|part| part.strip_prefix("Upgrade ")?.split_once(" to version "))
            .collect();
        for reference in &affects {
            let known = self.components.get(reference);
            let (package, version) = known.map_or((reference.as_str(), ""), |(name, version)| (name, version));
            let fixed = fixes.get(package).copied().unwrap_or(if fixes.is_empty() { &recommendation } else { "" });
            let severity = severity.unwrap_or(Severity::Unrated);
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
            let [inner, fields @ ..] =
                component.fields(["components", "bom-ref", "type", "group", "name", "version", "purl"]);
            let [reference, kind, group, name, version, url] = fields.map(|field| field.text().into_owned());
            self.add_component(Component { reference, kind, group, name, version, url });
            if depth < COMPONENTS_DEPTH {
                self.add_components(inner, depth + 1);
            } else {
                self.report.summary.is_partial |= inner.is_list();
            }
        });
    }
}

fn push(list: &mut Vec<String>, text: &str) {
    list.extend((list.len() < AFFECTED_MAX).then(|| text.to_owned()));
}

pub(super) fn read(document: Json<'_>, report: &mut Report) {
    let [metadata, components, vulnerabilities] = document.fields(["metadata", "components", "vulnerabilities"]);
    let [timestamp, tools, image] = metadata.fields(["timestamp", "tools", "component"]);
    report.set_time(&timestamp.text());
    report.note_image(&image.get("purl").text());
    // Before version 1.5, the tools are a list.
    for tools in [tools, tools.get("components")] {
        tools.each(|tool| report.set_tool(&tool.get("name").text()));
    }
    let mut bom = Bom { report, components: HashMap::new() };
    bom.add_components(components, 0);
    vulnerabilities.each(|vulnerability| {
        let [id, references, ratings, recommendation, analysis, affects] =
            vulnerability.fields(["id", "references", "ratings", "recommendation", "analysis", "affects"]);
        let [id, recommendation, state] = [id, recommendation, analysis.get("state")].map(|it| it.text().into_owned());
        let mut advisory = Advisory { id, recommendation, state, ..Advisory::default() };
        references.each(|other| push(&mut advisory.aliases, &other.get("id").text()));
        ratings.each(|rating| advisory.rate(&rating.get("severity").text()));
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
    let (mut open, mut text, mut path) = (OpenElements::default(), String::new(), Vec::<String>::new());
    let is_whole = loop {
        match reader.read_event() {
            Ok(Event::Start(element)) => {
                let name = String::from_utf8_lossy(element.local_name().as_ref()).into_owned();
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
            Ok(Event::Text(part)) if text.len() < TEXT_MAX => text += &part.decode().unwrap_or_default(),
            Ok(Event::CData(part)) if text.len() < TEXT_MAX => text += &part.decode().unwrap_or_default(),
            Ok(Event::GeneralRef(name)) if text.len() < TEXT_MAX => {
                let entity = format!("&{};", name.decode().unwrap_or_default());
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
}

impl OpenElements {
    fn close(&mut self, path: &[&str], text: &str, bom: &mut Bom<'_>) {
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
            ([.., "vulnerability", "ratings", "rating", "severity"], _) => self.advisory.rate(text),
            ([.., "vulnerability", "recommendation"], _) => self.advisory.recommendation = text.to_owned(),
            ([.., "vulnerability", "analysis", "state"], _) => self.advisory.state = text.to_owned(),
            ([.., "vulnerability", "affects", "target", "ref"], _) => push(&mut self.advisory.affects, text),
            ([.., "vulnerability"], _) => bom.add_advisory(std::mem::take(&mut self.advisory)),
            _ => {}
        }
    }
}

fn attribute(element: &BytesStart<'_>, name: &str) -> String {
    let value = element.try_get_attribute(name).ok().flatten().map(|attribute| attribute.value).unwrap_or_default();
    quick_xml::escape::unescape(&String::from_utf8_lossy(&value)).unwrap_or_default().into_owned()
}
