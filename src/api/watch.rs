//! `GET /api/v1/watch`: reports every change once and in order, from any revision that is kept, as server-sent events
//! or by long polling.

use std::time::Duration;

use actix_web::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, WWW_AUTHENTICATE};
use actix_web::{HttpRequest, HttpResponse, get, web};
use bytes::{Bytes, BytesMut};
use flotilla_raft::Place;
use futures::{Stream, stream};
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use crate::access::fairness::PoolClient;
use crate::access::fairness::watchers::WatcherPlace;
use crate::events::watch::BATCH_MAX;
use crate::events::watch::event::{Event, Message, MessageContent};
use crate::events::watch::subscribers::{RepositoryFilter, Subscription};
use crate::http::FLOTILLA_REVISION;
use crate::http::decimal;
use crate::http::error::{Code, HttpError, blocking_in_turn};
use crate::http::guard::PAGE_CHALLENGE;
use crate::http::request::{header, query};
use crate::node::Node;
use crate::registry::oci::past;
use crate::registry::view::View;

/// If there are no events for this time, a comment line is sent, so that the connection is not considered dead.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// The maximum waiting time of a poll.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The maximum length of a pattern for repositories, in bytes. The compiled pattern is kept in memory for each watcher.
const PATTERN_MAX: usize = 512;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// The response to a poll.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Events {
    /// The value of `since` for the next poll.
    next: String,
    events: Vec<Event>,
}

/// Reports every change to tags and manifests, once and in order.
#[cfg_attr(test, utoipa::path(
    params(
        ("since" = Option<String>, Query, description = "Continue after this revision or event id; default: now"),
        ("last-event-id" = Option<String>, Header, description = "The same as `since`, and takes precedence over it"),
        ("repository" = Option<String>, Query, description = "Only repositories that match this glob"),
        ("wait" = Option<u64>, Query, description = "Long poll: wait at most this many seconds for events"),
    ),
    responses(
        (status = 200, content((String = "text/event-stream"), (Events = "application/json")),
            description = "Server-sent events until the connection closes; with `wait`, one JSON document"),
        (status = 410, description = "The revision is no longer kept; `detail.oldest` is the oldest one"),
        (status = 429, description = "This node has the maximum number of watchers"),
    )
))]
#[get("/api/v1/watch")]
pub(super) async fn watch(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let view = View::of(&request)?;
    // They may have a token, but events say who pushed.
    if view.client().is_anonymous() {
        return Err(HttpError::unauthorized("log in to watch changes").header(WWW_AUTHENTICATE, PAGE_CHALLENGE));
    }
    let pattern = query(&request, "repository");
    let pattern = pattern.as_deref().unwrap_or("**");
    if pattern.is_empty() || pattern.len() > PATTERN_MAX {
        let message = format!("repository: a pattern must have 1 to {PATTERN_MAX} bytes");
        return Err(HttpError::bad_request(Code::Unsupported, message));
    }
    // Before the pattern is compiled, so that refusals are cheap.
    let pool_client = PoolClient::current().ok_or_else(HttpError::internal)?;
    let share = node.guard.pools.watchers.take(&pool_client.holder).ok_or_else(too_many)?;
    let wanted = RepositoryFilter::parse(pattern)
        .map_err(|error| HttpError::bad_request(Code::Unsupported, format!("repository: {error}")))?;
    let wait = query(&request, "wait").map(|text| seconds(&text)).transpose()?;
    // Subscribe before reading the state. Then every change is in the state or arrives through the subscription.
    let subscription = node.watches.subscribers.subscribe(wanted);
    let since = header(&request, LAST_EVENT_ID).map(Into::into).or_else(|| query(&request, "since"));
    let place = match since {
        Some(text) => {
            let place = place(&text)?;
            past::wait_for(&node.oci, place.revision).await?;
            place
        }
        None => {
            node.consensus.read_barrier().await?;
            Place::after(node.consensus.applied_index())
        }
    };
    check_kept(&node, place)?;
    let watcher = Watcher { node, view, pool_client, share, subscription, place, is_behind: true };
    match wait {
        Some(wait) => watcher.poll(wait).await,
        None => Ok(HttpResponse::Ok()
            .insert_header((CONTENT_TYPE, "text/event-stream"))
            .insert_header((CACHE_CONTROL, "no-store"))
            .insert_header((FLOTILLA_REVISION, decimal(place.revision)))
            .streaming(watcher.stream())),
    }
}

fn too_many() -> HttpError {
    HttpError::busy("this node has the maximum number of watchers, and this client has its share of them")
}

fn check_kept(node: &Node, place: Place) -> Result<(), HttpError> {
    let oldest = node.oci.oldest_revision()?;
    if is_kept(place, oldest) { Ok(()) } else { Err(past::forgotten(place.revision, oldest)) }
}

/// Whether all changes after this place are still kept. Some changes of the oldest revision itself may have been
/// deleted.
fn is_kept(place: Place, oldest: u64) -> bool {
    place >= Place::after(oldest)
}

/// Reads `REVISION` or `REVISION.N`.
fn place(text: &str) -> Result<Place, HttpError> {
    let parsed = match text.split_once('.') {
        None => text.parse().ok().map(Place::after),
        Some((revision, number)) => {
            revision.parse().ok().zip(number.parse().ok()).map(|(revision, number)| Place { revision, number })
        }
    };
    parsed.ok_or_else(|| HttpError::bad_request(Code::Unsupported, "since must be a revision or an event id"))
}

fn seconds(text: &str) -> Result<Duration, HttpError> {
    let refused = || HttpError::bad_request(Code::Unsupported, "wait must be a number of seconds");
    Ok(Duration::from_secs(text.parse().map_err(|_| refused())?).min(WAIT_MAX))
}

struct Watcher {
    node: web::Data<Node>,
    view: View,
    pool_client: PoolClient,
    share: WatcherPlace,
    subscription: Subscription,
    /// All events up to this place have been sent.
    place: Place,
    /// Whether there are more changes in the state. If not, new changes arrive through the subscription.
    is_behind: bool,
}

/// The result of waiting for events.
#[derive(PartialEq, Eq)]
enum Next {
    /// Some events were sent.
    Told,
    /// There were no events before the deadline.
    Nothing,
    /// The node is stopping, or the next changes are no longer kept. The client learns the reason when it reconnects.
    End,
    /// The client has to give way to others.
    Crowded,
}

impl Watcher {
    /// Sends events until the client disconnects.
    fn stream(self) -> impl Stream<Item = Result<Bytes, HttpError>> {
        stream::unfold(self, |mut watcher| async move {
            let mut text = BytesMut::new();
            let told = watcher.next(Instant::now() + KEEP_ALIVE, |message| text.extend_from_slice(&message.text)).await;
            match told {
                Next::Told => Some((Ok(text.freeze()), watcher)),
                Next::Nothing => Some((Ok(Bytes::from_static(b":\n\n")), watcher)),
                Next::End | Next::Crowded => None,
            }
        })
    }

    /// Returns the events so far, or waits for the first ones. `next` in the response is the place for the next poll.
    async fn poll(mut self, wait: Duration) -> Result<HttpResponse, HttpError> {
        let mut events = Vec::new();
        let told = self.next(Instant::now() + wait, |message| events.push(message.event.clone())).await;
        if told == Next::Crowded {
            return Err(too_many());
        }
        // If only its permissions changed, the next poll identifies the client again.
        if told == Next::End && self.view.client().is_current(self.node.guard.access()) {
            check_kept(&self.node, self.place)?;
            return Err(HttpError::unavailable("this node is stopping"));
        }
        Ok(HttpResponse::Ok()
            .insert_header((CACHE_CONTROL, "no-store"))
            .insert_header((FLOTILLA_REVISION, decimal(self.place.revision)))
            .json(Events { next: self.place.to_string(), events }))
    }

    /// Passes the next events to `publish`, and waits for them if there are none yet.
    async fn next(&mut self, deadline: Instant, mut publish: impl FnMut(&MessageContent)) -> Next {
        loop {
            // The client may no longer see the same repositories. It has to identify itself again.
            if !self.view.client().is_current(self.node.guard.access()) {
                return Next::End;
            }
            if self.share.lost.is_cancelled() {
                return Next::Crowded;
            }
            let told = match self.is_behind {
                true => self.read_state(&mut publish).await,
                false => self.hear(deadline, &mut publish).await,
            };
            match told {
                Ok(0) => {}
                Ok(_) => return Next::Told,
                Err(next) => return next,
            }
        }
    }

    /// Passes events from the state to `publish`. Returns how many.
    async fn read_state(&mut self, publish: &mut impl FnMut(&MessageContent)) -> Result<usize, Next> {
        if self.node.watches.stop.is_cancelled() {
            return Err(Next::End);
        }
        let view = self.view.clone();
        let after = self.place;
        let turn = self.pool_client.turn().await.map_err(|_| Next::Crowded)?;
        let Ok(batch) = blocking_in_turn(turn, move || view.changes(after, BATCH_MAX)).await else {
            return Err(Next::End);
        };
        // Checked after reading, because changes may have been deleted in the meantime.
        if check_kept(&self.node, self.place).is_err() || !self.view.client().is_current(self.node.guard.access()) {
            return Err(Next::End);
        }
        self.is_behind = batch.is_full;
        self.place = batch.end.unwrap_or(self.place);
        let mut told = 0;
        for (place, change) in batch.changes {
            if self.subscription.wanted.is_match(&change.repository)
                && let Some(content) = Message::new(place, change).seen_by(&self.view)
            {
                publish(content);
                told += 1;
            }
        }
        Ok(told)
    }

    /// Passes events from the subscription to `publish`. Returns how many.
    async fn hear(&mut self, deadline: Instant, publish: &mut impl FnMut(&MessageContent)) -> Result<usize, Next> {
        let passed = self.node.watches.subscribers.place();
        let mut events = Vec::new();
        tokio::select! {
            biased;
            _ = self.subscription.events.recv_many(&mut events, BATCH_MAX) => {}
            () = self.node.watches.stop.cancelled() => return Err(Next::End),
            () = self.share.lost.cancelled() => return Err(Next::Crowded),
            () = sleep_until(deadline) => {
                // The channel was empty, so there were no matching events up to `passed`.
                self.place = self.place.max(passed);
                return Err(Next::Nothing);
            }
        }
        if !self.view.client().is_current(self.node.guard.access()) {
            return Err(Next::End);
        }
        if events.is_empty() {
            // This watcher did not keep up, so read the rest from the state.
            self.subscription = self.node.watches.subscribers.subscribe(self.subscription.wanted.clone());
            self.is_behind = true;
        }
        let mut told = 0;
        // Some of them may already have been read from the state.
        for event in events {
            if event.place > self.place {
                self.place = event.place;
                if let Some(content) = event.seen_by(&self.view) {
                    publish(content);
                    told += 1;
                }
            }
        }
        Ok(told)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_follows_an_event_of_the_oldest_revision_may_be_forgotten() {
        assert!(is_kept(place("7").unwrap(), 7) && is_kept(place("8.0").unwrap(), 7));
        assert!(!is_kept(place("7.2").unwrap(), 7) && !is_kept(place("6").unwrap(), 7));
        assert!(is_kept(place("0").unwrap(), 0), "nothing is forgotten yet");
    }

    #[test]
    fn a_place_is_a_revision_or_the_id_of_an_event() {
        assert_eq!(place("7").unwrap(), Place::after(7));
        assert_eq!(place("7.2").unwrap(), Place { revision: 7, number: 2 });
        assert!(place("7.2").unwrap() < place("7").unwrap(), "a revision alone means all of it");
        for id in ["7.2", "8"] {
            assert_eq!(place(id).unwrap().to_string(), id, "the `next` of a poll can be parsed");
        }
        for odd in ["", "x", "-1", "7.", ".2", "7.2.1"] {
            assert!(place(odd).is_err(), "{odd}");
        }
    }
}
