//! Parses requests of the API server (`admission.k8s.io/v1`), and finds the images in them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kube::core::admission::Operation;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::decide::{Image, is_pin_of};
use crate::documents::images::ImageRules;
use crate::trust::scanning::stored::PodSystem;

const API_VERSION: &str = "admission.k8s.io/v1";
const KIND: &str = "AdmissionReview";

/// The annotation of mirror pods, which the kubelet creates for static pods. They cannot be changed.
const MIRROR_ANNOTATION: &str = "/metadata/annotations/kubernetes.io~1config.mirror";

/// The maximum number of images in a pod that are checked, and of items in each of its lists. Checking takes time, and
/// any user can create pods.
const IMAGES_MAX: usize = 1_000;

/// The lists in a pod specification whose items contain an image, and the place of the image in the item.
const LISTS: [(&str, &str); 4] = [
    ("containers", "image"),
    ("ephemeralContainers", "image"),
    ("initContainers", "image"),
    ("volumes", "image/reference"),
];

/// The resources that are pods. `pods/resize` is left out because it cannot change images.
pub(crate) const POD_RESOURCES: [&str; 2] = ["pods", "pods/ephemeralcontainers"];

/// The resources that contain a pod template: group, resource, and the JSON pointer to the template.
pub(crate) const TEMPLATES: [(&str, &str, &str); 8] = [
    ("", "podtemplates", "/template"),
    ("", "replicationcontrollers", "/spec/template"),
    ("apps", "deployments", "/spec/template"),
    ("apps", "replicasets", "/spec/template"),
    ("apps", "statefulsets", "/spec/template"),
    ("apps", "daemonsets", "/spec/template"),
    ("batch", "jobs", "/spec/template"),
    ("batch", "cronjobs", "/spec/jobTemplate/spec/template"),
];

/// A valid request.
#[derive(Debug)]
pub(crate) struct Review {
    pub(crate) request: Request,
    /// The images to check.
    pub(crate) images: Vec<Image>,
    /// Whether the object contains a pod template, and is not a pod.
    pub(crate) is_template: bool,
    pub(crate) system: PodSystem,
    pub(crate) pinning: Pinning,
    /// Where the object should have a pod template according to the settings, if it is missing there.
    pub(crate) missing_template: Option<String>,
}

/// What the object itself says about replacing its images.
#[derive(Debug, Default)]
pub(crate) struct Pinning {
    /// Whether its tags must stay as they are written.
    pub(crate) is_fixed: bool,
    /// The images that were pinned in a field that cannot change, and are written by their tags again, each with its stored text.
    /// With any other text, the API server would refuse the update.
    pub(crate) kept: BTreeMap<Image, String>,
}

/// The request, without its objects.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Request {
    pub(crate) uid: String,
    pub(crate) operation: Operation,
    pub(crate) resource: Resource,
    pub(crate) sub_resource: Option<String>,
    pub(crate) namespace: Option<String>,
    #[serde(default)]
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) user_info: UserInfo,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Resource {
    #[serde(default)]
    pub(crate) group: String,
    pub(crate) resource: String,
}

#[derive(Debug, Default, Deserialize)]
pub(crate) struct UserInfo {
    pub(crate) username: Option<String>,
}

impl UserInfo {
    /// `NAMESPACE/NAME`, if the user is a ServiceAccount.
    pub(crate) fn service_account(&self) -> Option<String> {
        let (namespace, name) = self.username.as_ref()?.strip_prefix("system:serviceaccount:")?.split_once(':')?;
        Some(format!("{namespace}/{name}"))
    }
}

/// Why a request is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unreadable {
    /// It is not a review: HTTP 400.
    NoReview(String),
    /// The rest of the review is invalid, so the object is denied.
    Denied { uid: String, reason: String },
}

impl Review {
    /// Reads the body of a request.
    ///
    /// # Errors
    /// The request is invalid. The error says how to respond.
    pub(crate) fn parse(body: &[u8], rules: &ImageRules) -> Result<Self, Unreadable> {
        let no_review = |reason: &str| Unreadable::NoReview(reason.to_owned());
        let document: &RawValue =
            serde_json::from_slice(body).map_err(|error| Unreadable::NoReview(format!("not JSON: {error}")))?;
        let field = |pointer: &str| at(document, pointer).and_then(text);
        if field("/kind").as_deref() != Some(KIND) {
            return Err(no_review("not an AdmissionReview"));
        }
        if field("/apiVersion").as_deref() != Some(API_VERSION) {
            return Err(no_review("only admission.k8s.io/v1 is supported"));
        }

        let uid = field("/request/uid").filter(|uid| !uid.is_empty());
        let uid = uid.ok_or_else(|| no_review("the request has no uid"))?;
        let denied = |reason: String| Unreadable::Denied { uid: uid.clone(), reason };
        let request = at(document, "/request").unwrap_or(RawValue::NULL);
        let object = at(request, "/object");
        let old = at(request, "/oldObject");
        let request: Request = serde_json::from_str(request.get()).map_err(|error| {
            // The position would be wrong, because it refers to a part of the body.
            let reason = error.to_string();
            denied(format!("the request is invalid: {}", reason.split(" at line ").next().unwrap_or_default()))
        })?;

        let nothing = |request| Self {
            request,
            images: Vec::new(),
            is_template: false,
            system: PodSystem::Linux,
            pinning: Pinning::default(),
            missing_template: None,
        };
        let Some(place) = pod_spec(&request, rules) else { return Ok(nothing(request)) };
        let object = object.ok_or_else(|| denied("the request has no object".into()))?;
        let old = if request.operation == Operation::Update { old } else { None };
        let before = match old {
            Some(old) => images(old, &place.spec).map_err(&denied)?.unwrap_or_default(),
            None => Vec::new(),
        };

        // Images that the object already has must not prevent other changes to it.
        let key = |list: &'static str, image: &Image| {
            // Each new ephemeral container starts its image once more.
            (list, image.text.clone(), (list == "ephemeralContainers").then(|| image.container.clone()))
        };
        let known: BTreeSet<_> = before.iter().map(|(list, image)| key(list, image)).collect();
        let found = match images(object, &place.spec).map_err(&denied)? {
            Some(found) => found,
            None if place.is_configured => {
                return Ok(Self { missing_template: Some(field_of(&place.spec)), ..nothing(request) });
            }
            None => return Err(denied(format!("{} is missing", field_of(&place.spec)))),
        };
        let images = found.into_iter().filter(|(list, image)| !known.contains(&key(list, image)));
        let images: Vec<Image> = images.map(|(_, image)| image).collect();
        if images.len() > IMAGES_MAX {
            return Err(denied(format!(
                "the object has {} new images; at most {IMAGES_MAX} are allowed",
                images.len()
            )));
        }

        // A controller compares the template with the one that it wrote. If they differ, it writes another object, without end.
        let is_fixed = if place.is_template { has_controller(object) } else { at(object, MIRROR_ANNOTATION).is_some() };
        let pinning = Pinning { is_fixed, kept: kept(&request.resource, &before, &images) };
        let system = system_of(object, &place.spec);
        Ok(Self { images, is_template: place.is_template, system, pinning, missing_template: None, request })
    }
}

fn system_of(object: &RawValue, spec: &str) -> PodSystem {
    let fields = ["os/name", "nodeSelector/kubernetes.io~1os", "nodeSelector/beta.kubernetes.io~1os"];
    let mut names = fields.iter().filter_map(|field| at(object, &format!("{spec}/{field}")).and_then(text));
    if names.any(|name| name == "windows") { PodSystem::Windows } else { PodSystem::Linux }
}

/// Whether another object manages this one, as a Deployment does with its ReplicaSets.
fn has_controller(object: &RawValue) -> bool {
    #[derive(Deserialize)]
    struct Owner {
        controller: Option<bool>,
    }
    let owners = at(object, "/metadata/ownerReferences");
    let owners = owners.and_then(|owners| serde_json::from_str::<Vec<Owner>>(owners.get()).ok());
    owners.into_iter().flatten().any(|owner| owner.controller == Some(true))
}

/// See [`Pinning::kept`].
fn kept(resource: &Resource, before: &[(&str, Image)], images: &[Image]) -> BTreeMap<Image, String> {
    let is_immutable = |list: &str| match (resource.group.as_str(), resource.resource.as_str()) {
        ("batch", "jobs") => true,
        ("", "pods") => matches!(list, "ephemeralContainers" | "volumes"),
        _ => false,
    };
    let stored = before.iter().filter(|(list, _)| is_immutable(list));
    let stored: BTreeMap<_, _> = stored.map(|(_, image)| (&image.pointer, &image.text)).collect();
    let keep = |image: &Image| {
        let text = stored.get(&image.pointer).filter(|text| is_pin_of(text, &image.text))?;
        Some((image.clone(), (*text).clone()))
    };
    images.iter().filter_map(keep).collect()
}

/// The most important fields of a body, for when the rest is invalid or takes too long.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Head {
    pub(crate) request: HeadOfRequest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HeadOfRequest {
    pub(crate) uid: String,
    pub(crate) operation: String,
    pub(crate) namespace: String,
    pub(crate) resource: HeadOfResource,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct HeadOfResource {
    pub(crate) resource: String,
}

impl Head {
    /// Reads the fields; `None` if there is no uid. This is fast, because it skips the object.
    pub(crate) fn of(body: &[u8]) -> Option<Self> {
        serde_json::from_slice(body).ok().filter(|head: &Self| !head.request.uid.is_empty())
    }
}

/// The place of the pod specification in an object.
struct Place {
    /// The place as a JSON pointer.
    spec: String,
    is_template: bool,
    /// Whether this is a custom resource from the settings.
    is_configured: bool,
}

/// Writes a JSON pointer as a field, such as `spec.template`.
fn field_of(pointer: &str) -> String {
    pointer.trim_start_matches('/').replace('/', ".")
}

/// The place of the pod specification in the object of a request; `None` if there is nothing to check.
fn pod_spec(request: &Request, rules: &ImageRules) -> Option<Place> {
    if !matches!(request.operation, Operation::Create | Operation::Update) {
        return None;
    }
    let group = request.resource.group.as_str();
    let resource = request.resource.resource.as_str();
    let sub_resource = request.sub_resource.as_deref().filter(|name| !name.is_empty());
    match (group, resource, sub_resource) {
        ("", "pods", None | Some("ephemeralcontainers" | "resize")) => {
            return Some(Place { spec: "/spec".into(), is_template: false, is_configured: false });
        }
        (_, _, Some(_)) => return None,
        _ => {}
    }
    let known = TEMPLATES.iter().find(|known| (known.0, known.1) == (group, resource)).map(|known| known.2);
    let template = known.or_else(|| rules.pod_template(group, resource))?;
    Some(Place { spec: format!("{template}/spec"), is_template: true, is_configured: known.is_none() })
}

/// All images in a pod specification, with the names of their lists; `None` if there is no specification.
fn images(object: &RawValue, spec: &str) -> Result<Option<Vec<(&'static str, Image)>>, String> {
    let mut found = Vec::new();
    let Some(pod) = at(object, spec) else { return Ok(None) };
    if !is_object(pod) {
        return Err(format!("{} is not an object", field_of(spec)));
    }
    for (list, inner) in LISTS {
        let place = format!("{}.{list}", field_of(spec));
        let Some(items) = at(pod, &format!("/{list}")) else { continue };
        if at(items, &format!("/{IMAGES_MAX}")).is_some() {
            return Err(format!("{place} has more than {IMAGES_MAX} items"));
        }
        let items: Vec<&RawValue> = serde_json::from_str(items.get()).map_err(|_| format!("{place} is not a list"))?;
        for (number, item) in items.into_iter().enumerate() {
            let place = format!("{place}[{number}]");
            if !is_object(item) {
                return Err(format!("{place} is not an object"));
            }
            if list == "volumes" && at(item, "/image").is_none() {
                continue;
            }
            let image = at(item, &format!("/{inner}"));
            let image = image.map(|image| text(image).ok_or_else(|| format!("{place}.image is not a string")));
            let image = Image {
                field: format!("{place}.{}", inner.replace('/', ".")),
                pointer: format!("{spec}/{list}/{number}/{inner}"),
                container: at(item, "/name").and_then(text).unwrap_or_default(),
                text: image.transpose()?.unwrap_or_default(),
            };
            found.push((list, image));
        }
    }
    Ok(Some(found))
}

fn is_object(value: &RawValue) -> bool {
    value.get().starts_with('{')
}

fn text(value: &RawValue) -> Option<String> {
    serde_json::from_str(value.get()).ok()
}

/// The value at a JSON pointer; `None` if it is missing or `null`. Only this value is kept, because a parsed document
/// with many small values would take many times its size.
fn at<'a>(document: &'a RawValue, pointer: &str) -> Option<&'a RawValue> {
    let found = pointer.split('/').skip(1).try_fold(document, |value, step| {
        let step = step.replace("~1", "/").replace("~0", "~");
        serde_json::Deserializer::from_str(value.get()).deserialize_any(Child(&step)).ok()?
    });
    found.filter(|value| value.get() != "null")
}

/// Reads one value from an object or a list.
struct Child<'a>(&'a str);

impl<'de> Visitor<'de> for Child<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object or a list")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some((key, value)) = fields.next_entry::<Cow<'_, str>, &RawValue>()? {
            if key == self.0 {
                found = Some(value);
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let Ok(index) = self.0.parse::<usize>() else { return Ok(None) };
        for _ in 0..index {
            if items.next_element::<IgnoredAny>()?.is_none() {
                return Ok(None);
            }
        }
        let found = items.next_element()?;
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn review(resource: (&str, &str, Option<&str>), operation: &str, object: Value, old: Value) -> Value {
        json!({
            "apiVersion": API_VERSION, "kind": KIND,
            "request": {
                "uid": "u1", "operation": operation, "namespace": "prod", "name": "",
                "kind": { "group": resource.0, "version": "v1", "kind": "Any" },
                "resource": { "group": resource.0, "version": "v1", "resource": resource.1 },
                "subResource": resource.2, "userInfo": {}, "object": object, "oldObject": old,
            }
        })
    }

    fn parse(document: &Value) -> Result<Review, Unreadable> {
        let settings = r#"{"workloads":{"argoproj.io/rollouts":"/spec/template"}}"#;
        let rules = ImageRules::parse(settings).unwrap();
        Review::parse(document.to_string().as_bytes(), &rules)
    }

    fn fields(document: &Value) -> Vec<String> {
        parse(document).unwrap().images.into_iter().map(|image| format!("{}={}", image.field, image.text)).collect()
    }

    #[test]
    fn every_workload_that_carries_a_pod_template_is_looked_into() {
        let template = || json!({ "spec": { "containers": [{ "name": "c", "image": "a" }] } });
        for (group, resource, object, field) in [
            ("apps", "deployments", json!({ "spec": { "template": template() } }), "spec.template.spec"),
            ("apps", "statefulsets", json!({ "spec": { "template": template() } }), "spec.template.spec"),
            ("apps", "daemonsets", json!({ "spec": { "template": template() } }), "spec.template.spec"),
            ("apps", "replicasets", json!({ "spec": { "template": template() } }), "spec.template.spec"),
            ("batch", "jobs", json!({ "spec": { "template": template() } }), "spec.template.spec"),
            ("", "replicationcontrollers", json!({ "spec": { "template": template() } }), "spec.template.spec"),
            ("argoproj.io", "rollouts", json!({ "spec": { "template": template() } }), "spec.template.spec"),
            ("", "podtemplates", json!({ "template": template() }), "template.spec"),
            (
                "batch",
                "cronjobs",
                json!({ "spec": { "jobTemplate": { "spec": { "template": template() } } } }),
                "spec.jobTemplate.spec.template.spec",
            ),
        ] {
            let document = review((group, resource, None), "CREATE", object, Value::Null);
            assert_eq!(fields(&document), [format!("{field}.containers[0].image=a")], "{resource}");
            assert!(parse(&document).unwrap().is_template);
        }
        let unknown = review(("x.example", "things", None), "CREATE", json!({ "spec": template() }), Value::Null);
        assert!(fields(&unknown).is_empty(), "kinds without a pod template are ignored");
    }

    #[test]
    fn every_field_that_carries_an_image_is_found() {
        let pod = json!({ "spec": {
            "containers": [{ "name": "c", "image": "a" }],
            "initContainers": [{ "name": "i", "image": "b" }],
            "ephemeralContainers": [{ "name": "e", "image": "d" }],
            "volumes": [{ "name": "v", "image": { "reference": "e" } }, { "name": "w", "emptyDir": {} }],
        }});
        let expected = [
            "spec.containers[0].image=a",
            "spec.ephemeralContainers[0].image=d",
            "spec.initContainers[0].image=b",
            "spec.volumes[0].image.reference=e",
        ];
        assert_eq!(fields(&review(("", "pods", None), "CREATE", pod.clone(), Value::Null)), expected);
        let sub = review(("", "pods", Some("ephemeralcontainers")), "UPDATE", pod.clone(), json!({}));
        assert_eq!(fields(&sub).len(), 4);
        assert!(fields(&review(("", "pods", None), "UPDATE", pod.clone(), pod.clone())).is_empty());
        assert!(fields(&review(("", "pods", Some("status")), "UPDATE", pod, Value::Null)).is_empty());
    }

    #[test]
    fn only_a_template_with_a_controller_keeps_its_tags() {
        let is_fixed = |group, resource, owners: Value| {
            let object = json!({ "metadata": { "ownerReferences": owners }, "spec": { "template": { "spec": {} } } });
            parse(&review((group, resource, None), "CREATE", object, Value::Null)).unwrap().pinning.is_fixed
        };
        let controlled = || json!([{ "kind": "ConfigMap" }, { "kind": "Database", "controller": true }]);
        for (group, resource) in [("apps", "statefulsets"), ("batch", "jobs"), ("argoproj.io", "rollouts")] {
            assert!(is_fixed(group, resource, controlled()), "{resource}");
            assert!(!is_fixed(group, resource, json!([{ "controller": false }])), "{resource}");
            assert!(!is_fixed(group, resource, Value::Null), "{resource}");
        }
        assert!(!is_fixed("", "pods", controlled()));
    }

    #[test]
    fn a_digest_is_kept_only_where_the_same_tag_is_written_into_an_immutable_field() {
        let kept = |group, resource, old: &str, new: &str| {
            let object = |image: &str| {
                let spec =
                    json!({ "containers": [{ "image": image }], "volumes": [{ "image": { "reference": image } }] });
                if resource == "pods" {
                    json!({ "spec": spec })
                } else {
                    json!({ "spec": { "template": { "spec": spec } } })
                }
            };
            let kept =
                parse(&review((group, resource, None), "UPDATE", object(new), object(old))).unwrap().pinning.kept;
            assert!(kept.values().all(|text| text == old));
            Vec::from_iter(kept.into_keys().map(|image| image.field))
        };
        assert_eq!(kept("batch", "jobs", "a:v1@sha256:0", "a:v1").len(), 2);
        assert_eq!(kept("batch", "jobs", "r:5000/a:latest@sha256:0", "r:5000/a").len(), 2);
        assert_eq!(kept("", "pods", "a:v1@sha256:0", "a:v1"), ["spec.volumes[0].image.reference"]);
        for new in ["a:v2", "a", "b:v1", "a:v1@sha256:1"] {
            assert!(kept("batch", "jobs", "a:v1@sha256:0", new).is_empty(), "{new}");
        }
        assert!(kept("apps", "deployments", "a:v1@sha256:0", "a:v1").is_empty());
    }

    #[test]
    fn requests_without_an_object_have_nothing_to_judge() {
        for (resource, operation) in [
            (("", "pods", None), "DELETE"),
            (("", "pods", Some("exec")), "CONNECT"),
            (("", "namespaces", None), "CREATE"),
        ] {
            assert!(fields(&review(resource, operation, Value::Null, Value::Null)).is_empty(), "{operation}");
        }
        let mut scoped = review(("", "nodes", None), "CREATE", json!({}), Value::Null);
        scoped["request"].as_object_mut().unwrap().remove("namespace");
        assert!(fields(&scoped).is_empty());
    }

    #[test]
    fn what_is_not_understood_is_refused_and_keeps_its_uid() {
        let sound = review(("", "pods", None), "CREATE", json!({ "spec": {} }), Value::Null);
        let changed = |pointer: &str, value: Value| {
            let mut document = sound.clone();
            *document.pointer_mut(pointer).unwrap() = value;
            parse(&document)
        };
        assert!(parse(&sound).is_ok());
        for (pointer, value) in [
            ("/kind", json!("Pod")),
            ("/apiVersion", json!("admission.k8s.io/v1beta1")),
            ("/request/uid", json!("")),
            ("/request/uid", json!(7)),
        ] {
            assert!(matches!(changed(pointer, value), Err(Unreadable::NoReview(_))), "{pointer}");
        }
        for (pointer, value) in [
            ("/request/operation", json!("PATCH")),
            ("/request/object", Value::Null),
            ("/request/object/spec", json!({ "containers": {} })),
            ("/request/object/spec", json!({ "containers": [1] })),
            ("/request/object/spec", json!({ "containers": [{ "image": 5 }] })),
            ("/request/resource", json!("pods")),
        ] {
            let refused = changed(pointer, value);
            assert!(matches!(&refused, Err(Unreadable::Denied { uid, .. }) if uid == "u1"), "{pointer}: {refused:?}");
        }
        for junk in ["", "null", "[]", "{", "\u{0}", &"[".repeat(100_000)] {
            assert!(matches!(Review::parse(junk.as_bytes(), &ImageRules::default()), Err(Unreadable::NoReview(_))));
        }
    }
}
