//! Which tabs an image has.

use actix_web::HttpRequest;
use flotilla_raft::named_enum;
use maud::Markup;

use super::{HEADING_TAGS_MAX, ImagePage, configuration};
use crate::http::request::query;
use crate::pages::addresses;
use crate::pages::ui::{self, Tab};
use crate::trust::inspection::{AttachmentRole, Inspection};

named_enum! {
    /// A tab of the page of an image.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum ImageTab {
        Overview = "Overview",
        Tags = "Tags",
        Values = "Values",
        Findings = "Findings",
        Packages = "Packages",
        Layers = "Layers",
        Configuration = "Configuration",
        Attachments = "Attachments",
        History = "History",
        Manifest = "Manifest",
    }
}

impl ImageTab {
    /// The tab that a request asks for. A filter leads to its list.
    pub(super) fn of(request: &HttpRequest) -> Self {
        if query(request, "findings").is_some() {
            return Self::Findings;
        }
        if query(request, "packages").is_some() {
            return Self::Packages;
        }
        if query(request, "tags").is_some() {
            return Self::Tags;
        }
        let asked = query(request, "tab").unwrap_or_default();
        Self::ALL.into_iter().find(|tab| tab.name().eq_ignore_ascii_case(&asked)).unwrap_or(Self::Overview)
    }

    /// The address of this tab of an image.
    pub(super) fn address(self, page: &ImagePage<'_>) -> String {
        let image = addresses::of_image(page.named.repository, page.named.reference);
        match self {
            Self::Overview => image,
            _ => format!("{image}&tab={}", self.name().to_lowercase()),
        }
    }

    fn label(self, page: &ImagePage<'_>) -> &'static str {
        // An index has no layers of its own.
        if self == Self::Layers && !page.shown().manifest.manifests.is_empty() { "Platforms" } else { self.name() }
    }

    fn applies(self, page: &ImagePage<'_>) -> bool {
        let Inspection { attachments, findings_gap, packages_gap, unread, .. } = &page.inspection;
        let manifest = &page.image.manifest;
        match self {
            Self::Overview => true,
            Self::Tags => page.inspection.tags.len() > HEADING_TAGS_MAX,
            Self::Values => page.is_chart(),
            Self::Findings => findings_gap.is_some() || attachments.iter().any(|one| one.role == AttachmentRole::Scan),
            Self::Packages => packages_gap.is_some() || attachments.iter().any(|one| one.packages.is_some()),
            Self::Layers => !manifest.layers.is_empty() || !manifest.manifests.is_empty(),
            Self::Configuration => configuration::applies(page),
            Self::Attachments => unread.is_some() || !attachments.is_empty(),
            Self::History => page.named.tag.is_some(),
            Self::Manifest => !page.image.document.is_null(),
        }
    }

    /// How many rows the tab has, if that is known without reading them.
    fn count(self, inspection: &Inspection) -> Option<u64> {
        let current = inspection.attachments.iter().filter(|one| one.is_current && one.objection.is_none());
        let counts: Vec<u64> = match self {
            Self::Findings if inspection.unscanned.is_empty() => current
                .filter_map(|one| one.findings)
                .map(|found| found.each().map(|(_, count)| count).sum::<u64>())
                .collect(),
            Self::Packages if inspection.packages_gap.is_none() => current.filter_map(|one| one.packages).collect(),
            Self::Attachments if inspection.unread.is_none() => vec![inspection.attachments.len() as u64],
            _ => Vec::new(),
        };
        // Several reports may list the same things.
        match counts[..] {
            [count] => Some(count),
            _ => None,
        }
    }
}

/// The links to the tabs that apply to an image, and to the `current` one.
pub(super) fn row(page: &ImagePage<'_>, current: ImageTab) -> Markup {
    let shown = ImageTab::ALL.into_iter().filter(|tab| *tab == current || tab.applies(page));
    let link =
        |tab: ImageTab| Tab { count: tab.count(&page.inspection), ..Tab::new(tab.label(page), tab.address(page)) };
    ui::tabs("About this image", &Vec::from_iter(shown.map(link)), current.label(page))
}
