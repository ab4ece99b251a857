//! The kind of machine that an image is for.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::values::json::RawJson;

/// The fields of a platform in a descriptor or a configuration.
const FIELDS: [&str; 4] = ["os", "architecture", "variant", "os.version"];

/// An operating system and an architecture, such as `linux/arm64`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Platform {
    pub(crate) os: String,
    architecture: String,
    /// The variant of the architecture, such as `v7`; empty if it is not given.
    variant: String,
    /// The version of the operating system; empty if it is not given. Images for Windows only run on the same version.
    pub(crate) os_version: String,
}

impl Platform {
    /// Reads the platform in the configuration of an image. `None` if it names none.
    pub(crate) fn of(config: &Value) -> Option<Self> {
        Self::from_fields(FIELDS.map(|name| config[name].as_str().map(str::to_owned)))
    }

    /// Reads the platform of a descriptor, or the configuration of an image. `None` if it names none.
    pub(crate) fn read(object: RawJson<'_>) -> Option<Self> {
        Self::from_fields(object.fields(FIELDS).map(RawJson::text))
    }

    fn from_fields([os, architecture, variant, os_version]: [Option<String>; 4]) -> Option<Self> {
        Some(Self {
            os: os?,
            architecture: architecture?,
            variant: variant.unwrap_or_default(),
            os_version: os_version.unwrap_or_default(),
        })
    }

    /// Whether a machine can have this platform. BuildKit lists attestations under `unknown/unknown`.
    pub(crate) fn is_real(&self) -> bool {
        !self.os.is_empty() && self.os != "unknown"
    }

    /// Whether no runtime would choose this platform. containerd takes an empty name for its own.
    pub(crate) fn is_unknown(&self) -> bool {
        self.os == "unknown"
    }

    /// Whether two platforms may be the same, as far as they are specified.
    pub(crate) fn resembles(&self, other: &Self) -> bool {
        self.covers(other) || other.covers(self)
    }

    /// Truncates overlong names, which an untrusted client may have written.
    pub(crate) fn shortened(self) -> Self {
        const NAME_MAX: usize = 32;
        let cut = |name: String| name.chars().take(NAME_MAX).collect();
        let Self { os, architecture, variant, os_version } = self;
        Self { os: cut(os), architecture: cut(architecture), variant: cut(variant), os_version: cut(os_version) }
    }

    /// Whether `other` is this platform. A platform without a variant covers all variants.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        // Images for arm64 usually leave out the default variant, v8.
        let variant = if other.variant.is_empty() && other.architecture == "arm64" { "v8" } else { &other.variant };
        self.os == other.os
            && self.architecture == other.architecture
            && (self.variant.is_empty() || self.variant == variant)
    }
}

impl FromStr for Platform {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts: Vec<&str> = text.trim().split('/').collect();
        let (os, architecture, variant) = match parts[..] {
            [os, architecture] if !parts.contains(&"") => (os, architecture, ""),
            [os, architecture, variant] if !parts.contains(&"") => (os, architecture, variant),
            _ => return Err("expected OS/ARCHITECTURE or OS/ARCHITECTURE/VARIANT, such as linux/amd64"),
        };
        Ok(Self { os: os.into(), architecture: architecture.into(), variant: variant.into(), ..Self::default() })
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.variant.is_empty() { "" } else { "/" };
        write!(out, "{}/{}{separator}{}", self.os, self.architecture, self.variant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_platform_without_a_variant_covers_all_variants() {
        let covers = |one: &str, other: &str| one.parse::<Platform>().unwrap().covers(&other.parse().unwrap());
        assert!(covers("linux/arm", "linux/arm/v7") && covers("linux/arm64/v8", "linux/arm64"));
        assert!(!covers("linux/arm/v6", "linux/arm/v7") && !covers("linux/arm", "linux/arm64"));
        assert!(["amd64", "linux/", "a/b/c/d"].iter().all(|text| text.parse::<Platform>().is_err()));
    }
}
