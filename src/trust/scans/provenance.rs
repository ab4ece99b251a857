//! Records of builds: SLSA provenance 0.2 and 1, as BuildKit, GitHub and GitLab fill them in.

use std::borrow::Cow;

use super::content::{Build, Report};
use super::json::Json;

pub(super) fn read(predicate: Json<'_>, report: &mut Report) {
    let [definition, details, invocation, builder, materials, metadata] =
        predicate.fields(["buildDefinition", "runDetails", "invocation", "builder", "materials", "metadata"]);
    if !definition.exists() && !builder.exists() {
        return;
    }
    let [parameters, dependencies] = definition.fields(["externalParameters", "resolvedDependencies"]);
    let [new_builder, new_metadata] = details.fields(["builder", "metadata"]);
    let metadata = either(new_metadata, metadata);
    let [of_buildkit, of_old_buildkit, finished, old_finished] = metadata.fields([
        "buildkit_metadata",
        "https://mobyproject.org/buildkit@v1#metadata",
        "finishedOn",
        "buildFinishedOn",
    ]);
    let [checkout, revision] = either(of_buildkit, of_old_buildkit).get("vcs").texts(["source", "revision"]);
    let [workflow, source, job, config] =
        either(parameters, invocation).fields(["workflow", "source", "entryPoint", "configSource"]);
    let [repository, path] = workflow.texts(["repository", "path"]);
    let source = source.text();
    let [mut url, mut commit] = git_source(config);
    either(dependencies, materials).each(|dependency| {
        let [other_url, other_commit] = git_source(dependency);
        // Base images are among them, too.
        let is_source = other_url.starts_with("git+") || (!other_url.is_empty() && other_url == source);
        if commit.is_empty() && (is_source || dependency.get("digest").get("gitCommit").is_text()) {
            url = other_url;
            commit = other_commit;
        }
    });
    let url = url.trim_start_matches("git+");
    let url = url.split_once("@refs/").map_or(url, |(url, _)| url);
    let entry_point = config.get("entryPoint").text();
    // For BuildKit, this is only the Dockerfile.
    let entry_point = if entry_point.contains(".yml") || entry_point.contains(".yaml") { &entry_point } else { "" };
    report.summary.format = "SLSA";
    report.set_time(&either(finished, old_finished).text());
    report.summary.build = Build::new(
        first([&repository, url, &checkout, &source]),
        first([&commit, &revision]),
        first([&path, entry_point, &job.text(), &either(new_builder, builder).get("id").text()]),
    );
}

/// The URL of a resource, and its commit.
fn git_source(resource: Json<'_>) -> [Cow<'_, str>; 2] {
    let [url, digests] = resource.fields(["uri", "digest"]);
    let [commit, sha1, sha256] = digests.fields(["gitCommit", "sha1", "sha256"]);
    // GitLab calls the commit a SHA-256.
    [url.text(), either(commit, either(sha1, sha256)).text()]
}

fn either<'a>(one: Json<'a>, other: Json<'a>) -> Json<'a> {
    if one.exists() { one } else { other }
}

fn first<const N: usize>(texts: [&str; N]) -> &str {
    texts.into_iter().find(|text| !text.is_empty()).unwrap_or_default()
}
