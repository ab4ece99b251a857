//! The example repositories. Every name, package and vulnerability in them is made up, and says so.

/// A repository with images.
pub(super) struct ExampleRepository {
    pub(super) name: &'static str,
    /// What it is, in lower case.
    pub(super) purpose: &'static str,
    /// The oldest first. The last one is the release.
    pub(super) versions: &'static [&'static str],
    /// With several, each version is an index.
    pub(super) architectures: &'static [&'static str],
    /// Whether the release has a signature, an SBOM and a record of its build.
    pub(super) is_signed: bool,
    /// What the scan of the release found; `None` if it has no scan.
    pub(super) findings: Option<&'static [ExampleFinding]>,
    /// How often the release is pulled.
    pub(super) pulls: usize,
}

/// A vulnerability in one of the [`PACKAGES`].
pub(super) struct ExampleFinding {
    pub(super) id: &'static str,
    pub(super) severity: &'static str,
    pub(super) package: ExamplePackage,
    /// The version that fixes it; empty if there is none.
    pub(super) fixed: &'static str,
}

/// A package that every image claims to contain.
pub(super) struct ExamplePackage {
    pub(super) name: &'static str,
    pub(super) version: &'static str,
}

const TLS: ExamplePackage = ExamplePackage { name: "example-tls", version: "3.5.1" };
const XML: ExamplePackage = ExamplePackage { name: "example-xml", version: "2.13.4" };
const SHELL: ExamplePackage = ExamplePackage { name: "example-shell", version: "1.37.0" };
const ZIP: ExamplePackage = ExamplePackage { name: "example-zip", version: "1.3.1" };
const LIBC: ExamplePackage = ExamplePackage { name: "example-libc", version: "1.2.5" };

pub(super) const PACKAGES: [ExamplePackage; 5] = [LIBC, SHELL, TLS, XML, ZIP];

const CRITICAL: ExampleFinding =
    ExampleFinding { id: "EXAMPLE-2026-0001", severity: "CRITICAL", package: TLS, fixed: "3.5.2" };
const HIGH: ExampleFinding =
    ExampleFinding { id: "EXAMPLE-2026-0002", severity: "HIGH", package: XML, fixed: "2.13.8" };
const MEDIUM: ExampleFinding =
    ExampleFinding { id: "EXAMPLE-2026-0003", severity: "MEDIUM", package: SHELL, fixed: "" };
const LOW: ExampleFinding = ExampleFinding { id: "EXAMPLE-2026-0004", severity: "LOW", package: ZIP, fixed: "1.3.2" };

/// Its release has everything that the page of an image can show.
pub(super) const FRONTEND: &str = "example-shop/frontend";
/// It loses a tag.
pub(super) const CART: &str = "example-shop/cart";
/// Its release is promoted.
pub(super) const STAGING: &str = "example-payments/staging/api";
/// It is deleted.
pub(super) const LEGACY: &str = "example-shop/legacy-catalog";

/// What a repository has unless it says otherwise.
const PLAIN: ExampleRepository = ExampleRepository {
    name: "",
    purpose: "",
    versions: &["1.0.0"],
    architectures: &["amd64"],
    is_signed: false,
    findings: None,
    pulls: 0,
};

pub(super) const REPOSITORIES: [ExampleRepository; 11] = [
    ExampleRepository {
        name: FRONTEND,
        purpose: "the web shop that customers see",
        versions: &["2.3.0", "2.3.1", "2.4.0"],
        is_signed: true,
        findings: Some(&[HIGH, MEDIUM, LOW]),
        pulls: 24,
        ..PLAIN
    },
    ExampleRepository {
        name: CART,
        purpose: "keeps the shopping carts",
        versions: &["1.7.0", "1.8.0"],
        is_signed: true,
        findings: Some(&[]),
        pulls: 11,
        ..PLAIN
    },
    ExampleRepository {
        name: "example-shop/search",
        purpose: "finds products",
        versions: &["0.9.2"],
        findings: Some(&[CRITICAL, HIGH, LOW]),
        pulls: 5,
        ..PLAIN
    },
    ExampleRepository {
        name: "example-shop/previews/frontend",
        purpose: "builds of pull requests, which a retention rule cleans up",
        versions: &["pr-412", "pr-415"],
        ..PLAIN
    },
    ExampleRepository { name: LEGACY, purpose: "the catalog that the search has replaced", ..PLAIN },
    ExampleRepository {
        name: STAGING,
        purpose: "takes payments",
        versions: &["3.1.0", "3.2.0"],
        is_signed: true,
        findings: Some(&[LOW]),
        pulls: 3,
        ..PLAIN
    },
    ExampleRepository {
        name: "example-payments/invoices",
        purpose: "writes and sends invoices",
        versions: &["1.12.4"],
        is_signed: true,
        findings: Some(&[CRITICAL, MEDIUM]),
        pulls: 7,
        ..PLAIN
    },
    ExampleRepository {
        name: "example-payments/fraud-check",
        purpose: "rates each order; neither signed nor scanned",
        versions: &["0.4.0"],
        pulls: 2,
        ..PLAIN
    },
    ExampleRepository {
        name: "example-platform/base",
        purpose: "the base image of all services, for two platforms",
        versions: &["3.23.2"],
        architectures: &["amd64", "arm64"],
        is_signed: true,
        findings: Some(&[MEDIUM]),
        pulls: 16,
    },
    ExampleRepository {
        name: "example-platform/gateway",
        purpose: "routes requests to the services",
        versions: &["5.0.1"],
        findings: Some(&[HIGH]),
        pulls: 9,
        ..PLAIN
    },
    ExampleRepository { name: "example-platform/backup", purpose: "backs up the databases every night", ..PLAIN },
];
