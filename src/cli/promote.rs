//! `flotilla promote`: copies images inside the registry.

use std::process::ExitCode;

use flotilla_raft::rules::BELOW;
use reqwest::Method;

use super::image_names;
use super::options::{NoQuestion, Query};
use crate::api::promotions::{Promoted, PromotedImage, PromotedRepository, Promotion, Promotions};
use crate::client::api;
use crate::client::api::accepted;
use crate::registry::image::ShortDigest;
use crate::terminal::input::EXIT_USAGE;
use crate::terminal::output::{complain, counted};
use crate::values::name;

/// Copy images to other repositories, with all platforms, signatures and reports.
///
/// The registry does the copying. The tags of all images move last, at one revision, or not at all. Signatures that the target
/// has already are kept. If the command is interrupted, run it again.
///
/// To move a repository or a team's path, copy it with --all, and then delete the source.
///
/// Example: `flotilla promote staging/api:v1.9 prod/api:v1.9 staging/web:v1.9 prod/web --admitted-in shop`
#[derive(Debug, clap::Args)]
pub(super) struct Promote {
    /// Pairs of an image and its new name. A source has a tag, or a digest of at least 12 digits. A target without a tag gets
    /// that of its source
    #[arg(value_names = ["SOURCE", "TARGET"], required = true, num_args = 2.., value_parser = image_or_path)]
    images: Vec<String>,

    /// Copy whole repositories, or paths such as 'old/**' 'new/**'. Keeps untagged images, and the order, ages, pushers and last
    /// pulls. Needs the permission `manage` for the targets
    #[arg(long, conflicts_with = "admitted_in")]
    all: bool,

    /// Refuse unless the policies would admit pods with the promoted images in this namespace. May be repeated
    #[arg(long, value_name = "NAMESPACE", value_parser = |text: &str| name::check_namespace(text).map(|()| text.to_owned()))]
    admitted_in: Vec<String>,

    /// Only check the promotion, and show what would change
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    query: Query,
}

impl Promote {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let (pairs, rest) = self.images.as_chunks::<2>();
        if let [last] = rest {
            complain(format_args!("{last} has no target: write SOURCE TARGET for each image"));
            return Ok(ExitCode::from(EXIT_USAGE));
        }
        if let Some(path) = self.images.iter().find(|name| name.ends_with(BELOW) && !self.all) {
            complain(format_args!("{path} is a path: add --all to copy all its repositories"));
            return Ok(ExitCode::from(EXIT_USAGE));
        }
        let done: Promoted = api::run(async {
            let mut images = Vec::new();
            for [source, target] in pairs {
                images.push(Promotion { source: self.local(source).await?, target: self.local(target).await? });
            }
            // All releases refuse a field that they do not know, so none can take a dry run for a promotion.
            let body =
                Promotions { images, admitted_in: self.admitted_in.clone(), all: self.all, dry_run: self.dry_run };
            // There is no time limit, because the layers of a cached image may have to be fetched.
            let response =
                self.query.node.open(Method::POST, "/api/v1/promotions", |request| request.json(&body)).await;
            let response = response.map_err(|error| match error.is::<api::NoAnswer>() {
                true if self.all => anyhow::anyhow!("{error:#}. Run this again to continue"),
                true => anyhow::anyhow!("{error:#}. All tags have moved or none; it is safe to run this again"),
                false => error,
            })?;
            let is_refused = response.status().is_client_error() && !self.all;
            let refused = |error: anyhow::Error| {
                if is_refused { anyhow::anyhow!("{error:#}. No tag was changed") } else { error }
            };
            Ok(accepted(response).await.map_err(refused)?.json().await?)
        })?;
        done.warnings.iter().for_each(|warning| complain(format_args!("warning: {warning}")));
        self.query.show(&done, |done| {
            let line = |PromotedImage { target, digest, previous, attachments }: &PromotedImage| {
                let before = previous
                    .filter(|previous| previous != digest)
                    .map(|it| format!(" instead of {}", ShortDigest::text_of(&it)));
                let digest = ShortDigest::text_of(digest);
                let attachments = counted(*attachments, "attachment");
                let before = before.unwrap_or_default();
                if done.dry_run {
                    return format!("{target} would point at {digest}{before}, with {attachments}");
                }
                format!("{target} now points at {digest}{before}, with {attachments} (revision {})", done.revision)
            };
            let verb = if done.dry_run { "Would copy" } else { "Copied" };
            let whole = |PromotedRepository { source, target, tags, manifests }: &PromotedRepository| {
                if *manifests == 0 {
                    return format!("Skipped {source}: there is no image to copy");
                }
                format!("{verb} {source} to {target}: {}, {}", counted(*tags, "tag"), counted(*manifests, "manifest"))
            };
            Vec::from_iter(done.images.iter().map(line).chain(done.repositories.iter().map(whole))).join("\n")
        })?;
        Ok(ExitCode::SUCCESS)
    }

    /// A name for the request. The node only takes the host off the name of an image.
    async fn local(&self, name: &str) -> anyhow::Result<String> {
        if self.all { image_names::local_pattern(&self.query.node, name).await } else { Ok(name.to_owned()) }
    }
}

/// Parses the name of an image, or `PATH/**`.
fn image_or_path(text: &str) -> Result<String, String> {
    match text.strip_suffix(BELOW) {
        Some(path) => Ok(format!("{}{BELOW}", image_names::image(path)?)),
        None => Ok(image_names::image(text)?.to_string()),
    }
}
