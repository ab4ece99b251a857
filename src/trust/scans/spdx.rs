//! SPDX: version 2 as JSON and as tags with values, and version 3 as JSON-LD.

use super::content::Report;
use super::json::Json;
use super::tables::Package;

const FORMAT: &str = "SPDX";

/// How Syft's and Trivy's ids begin for what they have examined. They list that as a package, too.
const EXAMINED: [&str; 4] =
    ["SPDXRef-DocumentRoot-", "SPDXRef-ContainerImage-", "SPDXRef-OperatingSystem-", "SPDXRef-Application-"];

/// The fields of a package. Those that it lacks are empty.
#[derive(Default)]
struct SpdxPackage<'a> {
    name: &'a str,
    version: &'a str,
    id: &'a str,
    url: &'a str,
    /// Free text about where it comes from.
    origin: &'a str,
}

pub(super) fn read(document: Json<'_>, report: &mut Report) {
    let [creation, packages] = document.fields(["creationInfo", "packages"]);
    let [created, creators] = creation.fields(["created", "creators"]);
    report.summary.format = FORMAT;
    report.set_time(&created.text());
    creators.each(|creator| note_creator(&creator.text(), report));
    packages.each(|package| {
        let [references, fields @ ..] = package.fields(["externalRefs", "name", "versionInfo", "SPDXID", "sourceInfo"]);
        let [name, version, id, origin] = &fields.map(Json::text);
        let mut url = None;
        references.each(|reference| {
            let locator = reference.get("referenceLocator").text();
            if locator.starts_with("pkg:") {
                url = Some(locator);
            }
        });
        add(&SpdxPackage { name, version, id, url: &url.unwrap_or_default(), origin }, report);
    });
}

pub(super) fn read_graph(elements: Json<'_>, report: &mut Report) {
    elements.each(|element| {
        let [kind, name, version, url, created] =
            element.texts(["type", "name", "software_packageVersion", "software_packageUrl", "created"]);
        match &*kind {
            "software_Package" => {
                report.summary.format = FORMAT;
                add(&SpdxPackage { name: &name, version: &version, url: &url, ..SpdxPackage::default() }, report);
            }
            "CreationInfo" => report.set_time(&created),
            "Tool" => report.set_tool(&name),
            _ => {}
        }
    });
}

pub(super) fn read_tags(text: &str, report: &mut Report) {
    let mut package: Option<SpdxPackage<'_>> = None;
    let mut is_in_text = false;
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        if is_in_text || line.contains("<text>") {
            is_in_text = !line.contains("</text>");
            continue;
        }
        let (tag, value) = line.split_once(':').map_or((line, ""), |(tag, value)| (tag, value.trim()));
        match (tag, &mut package) {
            ("SPDXVersion", _) => report.summary.format = FORMAT,
            _ if line.starts_with('#') => {}
            _ if report.summary.format != FORMAT => return,
            ("Created", _) => report.set_time(value),
            ("Creator", _) => note_creator(value, report),
            ("PackageName", _) => {
                if let Some(done) = package.replace(SpdxPackage { name: value, ..SpdxPackage::default() }) {
                    add(&done, report);
                }
            }
            ("PackageVersion", Some(package)) => package.version = value,
            ("PackageSourceInfo", Some(package)) => package.origin = value,
            ("SPDXID", Some(package)) if package.id.is_empty() => package.id = value,
            ("ExternalRef", Some(package)) => {
                package.url = value.split(' ').find(|it| it.starts_with("pkg:")).unwrap_or(package.url);
            }
            _ => {}
        }
    }
    if let Some(last) = package {
        add(&last, report);
    }
}

fn note_creator(creator: &str, report: &mut Report) {
    if let Some(tool) = creator.strip_prefix("Tool:") {
        report.set_tool(tool);
    }
}

fn add(package: &SpdxPackage<'_>, report: &mut Report) {
    if !report.note_image(package.url) && !EXAMINED.iter().any(|beginning| package.id.starts_with(beginning)) {
        // Trivy writes `built package from: NAME VERSION`.
        let source = package.origin.strip_prefix("built package from: ").and_then(|rest| rest.split(' ').next());
        let listed = Package::new(package.name, package.version, package.url);
        report.add_package(listed.built_from(source.unwrap_or_default()));
    }
}
