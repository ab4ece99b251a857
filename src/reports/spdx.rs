//! SPDX: version 2 as JSON and as tags with values, and version 3 as JSON-LD.

use super::content::Report;
use super::json::Json;
use super::tables::Package;

const FORMAT: &str = "SPDX";

pub(super) fn read(document: Json<'_>, report: &mut Report) {
    let [creation, packages] = document.fields(["creationInfo", "packages"]);
    let [created, creators] = creation.fields(["created", "creators"]);
    report.summary.format = FORMAT;
    report.set_time(&created.text());
    creators.each(|creator| note_creator(&creator.text(), report));
    packages.each(|package| {
        let [name, version, id, references] = package.fields(["name", "versionInfo", "SPDXID", "externalRefs"]);
        let mut url = None;
        references.each(|reference| {
            url = Some(reference.get("referenceLocator").text()).filter(|it| it.starts_with("pkg:")).or(url.take());
        });
        add([&name.text(), &version.text(), &id.text(), &url.unwrap_or_default()], report);
    });
}

pub(super) fn read_graph(elements: Json<'_>, report: &mut Report) {
    elements.each(|element| {
        let [kind, name, version, url, created] =
            element.texts(["type", "name", "software_packageVersion", "software_packageUrl", "created"]);
        match &*kind {
            "software_Package" => {
                report.summary.format = FORMAT;
                add([&name, &version, "", &url], report);
            }
            "CreationInfo" => report.set_time(&created),
            "Tool" => report.set_tool(&name),
            _ => {}
        }
    });
}

pub(super) fn read_tags(text: &str, report: &mut Report) {
    let (mut package, mut is_in_text): (Option<[&str; 4]>, bool) = (None, false);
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
            ("PackageName", _) => package.replace([value, "", "", ""]).into_iter().for_each(|done| add(done, report)),
            ("PackageVersion", Some([_, version, ..])) => *version = value,
            ("SPDXID", Some([_, _, id @ "", _])) => *id = value,
            ("ExternalRef", Some([.., url])) => {
                *url = value.split(' ').find(|it| it.starts_with("pkg:")).unwrap_or(url)
            }
            _ => {}
        }
    }
    package.into_iter().for_each(|last| add(last, report));
}

fn note_creator(creator: &str, report: &mut Report) {
    if let Some(tool) = creator.strip_prefix("Tool:") {
        report.set_tool(tool);
    }
}

fn add([name, version, id, url]: [&str; 4], report: &mut Report) {
    // What was examined is listed as a package, too.
    if !report.note_image(url) && !id.starts_with("SPDXRef-DocumentRoot-") {
        report.add_package(Package::new(name, version, url));
    }
}
