//! Properties of the parsers in this directory that must hold for any input.

use serde_json::Value;

use super::review::{Review, Unreadable};
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;

/// An image reference: it is written in full, and then parsed as the same reference.
pub fn image_reference(text: &str) {
    let Ok(parsed) = ImageReference::parse(text) else { return };
    let full = parsed.to_string();
    assert_eq!(ImageReference::parse(&full).as_ref(), Ok(&parsed), "{text:?} is {full:?} in full");
    assert!(parsed.tag.is_some() || parsed.digest.is_some());
    assert!(!parsed.registry.is_empty() && !parsed.registry.chars().any(|letter| letter.is_ascii_uppercase()));
    assert!(!parsed.name().contains(['@', ' ']) && parsed.name().starts_with(&parsed.registry));
}

/// The body of a webhook call: a request that is not understood is never allowed.
pub fn review(bytes: &[u8]) {
    match Review::parse(bytes, &ImageRules::default()) {
        Ok(review) => {
            let document: Value = serde_json::from_slice(bytes).unwrap_or_default();
            assert_eq!(document["request"]["uid"].as_str(), Some(review.request.uid.as_str()));
            for image in &review.images {
                let found = document["request"]["object"].pointer(&image.pointer);
                assert_eq!(found.and_then(Value::as_str).unwrap_or_default(), image.text, "{}", image.pointer);
            }
        }
        Err(Unreadable::Denied { uid, reason }) => assert!(!uid.is_empty() && !reason.is_empty()),
        Err(Unreadable::NoReview(reason)) => assert!(!reason.is_empty()),
    }
}
