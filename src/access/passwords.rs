//! Verifies passwords, and slows down clients that guess.
//!
//! Only failures count: for each address, and for each account at that address. A password that was right at the same
//! address within the last hour is neither delayed nor hashed again, so an attack does not lock out active users. A wrong
//! password that is repeated counts once, or a forgotten client could lock out its owner. Networks with several failures
//! share a queue of their own, which uses little processor time. So an attack from a few networks delays nobody else.
//!
//! A password that is known to be right from another address needs no hash, so a rollout costs one. It still waits for its
//! place in the queue: if it were accepted sooner than a wrong one is counted, guessing would be free.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use argon2::password_hash::SaltString;
use argon2::{Argon2, PasswordHash, PasswordHasher as _, PasswordVerifier as _};
use quick_cache::sync::Cache;
use ring::hmac;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::LoginError;
use crate::documents::account::{is_bcrypt, is_too_costly};
use crate::values::password::normalized;

/// How long a verified password is remembered.
const REMEMBERED: Duration = Duration::from_secs(60 * 60);

/// The number of failures before an address, or an account at an address, has to wait.
const ADDRESS_FAILURES: u32 = 100;
const ACCOUNT_FAILURES: u32 = 5;

/// The longest wait after a failure. It doubles with every failure until then.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Failures are forgotten after this time.
const FORGOTTEN: Duration = Duration::from_secs(10 * 60);

/// The most passwords, and the most sources of failures, that are remembered.
const REMEMBERED_MAX: usize = 10_000;

/// The most logins that may wait in each queue. It must hold all machines of a rollout while the first one is verified.
const WAITING_MAX: usize = 10_000;

/// A login counts as one more for every this many bytes of its name and password.
const PLACE_BYTES: usize = 1024;

/// How long a login may wait. Each hash takes about 30 ms of processor time, and containerd gives up after 30 seconds.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// After this many failures, a network is in the other queue.
const SUSPICIOUS: u32 = 5;

/// How long the other queue rests after each wrong password, as a multiple of the time that it took.
const REST: u32 = 9;

/// The hash that is verified for unknown users, so that they take as long as known ones.
const NOBODY: &str = "$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHRzb21l$fLwZbvh2cp8bzSnTI8rTvdnS5Xe3FOTDwtXrfMoMzMk";

/// The hash of a new password, in PHC format.
pub(crate) fn hashed(password: &str) -> anyhow::Result<String> {
    let hash = SaltString::encode_b64(&rand::random::<[u8; 16]>())
        .and_then(|salt| Ok(Argon2::default().hash_password(password.as_bytes(), &salt)?.to_string()));
    hash.map_err(|error| anyhow::anyhow!("cannot hash the password: {error}"))
}

/// Where failed logins come from.
#[derive(Clone, PartialEq, Eq, Hash)]
struct LoginSource {
    address: IpAddr,
    /// Empty for all accounts together.
    account: String,
}

#[derive(Clone, Copy)]
struct Failures {
    count: u32,
    last: Instant,
}

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Passwords {
    known: Arc<Known>,
    /// For all other networks.
    usual: Queue,
    /// For networks with several failures.
    suspicious: Queue,
}

struct Known {
    /// Passwords that were right, as HMACs, with the time of their verification.
    right: Cache<[u8; 32], Instant>,
    /// Passwords that were wrong, as HMACs, with the time of their verification. They have a cache of their own, so
    /// that they cannot evict the right ones.
    wrong: Cache<[u8; 32], Instant>,
    failures: Cache<LoginSource, Failures>,
    /// A random key, so that the memory of this process contains no hash that could be attacked offline.
    key: hmac::Key,
}

/// A password that a client has sent.
struct Guess {
    address: IpAddr,
    account: String,
    password: String,
    /// The hash of the account's password; `None` if there is no such account.
    hash: Option<String>,
}

type Verdict = Result<(), LoginError>;

/// A guess in a queue.
struct Waiting {
    guess: Guess,
    verdict: oneshot::Sender<Verdict>,
    _places: OwnedSemaphorePermit,
}

/// Verifying takes a lot of memory and time, so one task does it for each queue.
#[derive(Clone)]
struct Queue {
    waiting: mpsc::UnboundedSender<Waiting>,
    places: Arc<Semaphore>,
}

impl Queue {
    /// Starts the task, which ends when the queue is dropped. The usual queue passes guesses on to the `suspicious` one if
    /// their network has had several failures in the meantime.
    fn start(known: Arc<Known>, suspicious: Option<Self>) -> Self {
        let (waiting, mut next) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(Waiting { guess, verdict, _places }) = next.recv().await {
                if verdict.is_closed() {
                    continue;
                }
                if let Some(suspicious) = &suspicious
                    && known.is_suspicious(guess.address)
                {
                    suspicious.add(guess, verdict);
                    continue;
                }
                let (result, wasted) = known.decide(guess).await;
                // The client may have disconnected. Its failure counts anyway.
                let _ = verdict.send(result);
                if suspicious.is_none() && !wasted.is_zero() {
                    tokio::time::sleep(wasted * REST).await;
                }
            }
        });
        Self { waiting, places: Arc::new(Semaphore::new(WAITING_MAX)) }
    }

    /// Drops `verdict` if the queue is full.
    fn add(&self, guess: Guess, verdict: oneshot::Sender<Verdict>) {
        let places = u32::try_from(1 + (guess.account.len() + guess.password.len()) / PLACE_BYTES).unwrap_or(u32::MAX);
        if let Ok(_places) = self.places.clone().try_acquire_many_owned(places) {
            let _ = self.waiting.send(Waiting { guess, verdict, _places });
        }
    }
}

impl Guess {
    /// Whether the password matches the hash. Keeps a processor busy, so it must not run on an async worker.
    fn is_right(&self) -> bool {
        let Self { password, hash, .. } = self;
        let parsed = PasswordHash::new(hash.as_deref().unwrap_or(NOBODY));
        // As it was sent first: releases up to 0.12 hashed it that way.
        let forms = [Some(password.clone()), Some(normalized(password)).filter(|other| other != password)];
        if let Some(imported) = hash.as_deref().filter(|hash| is_bcrypt(hash)) {
            return forms.iter().flatten().any(|form| bcrypt::verify(form, imported).unwrap_or_default());
        }
        if parsed.as_ref().is_ok_and(is_too_costly) {
            return false;
        }
        let fits =
            |hash| forms.iter().flatten().any(|form| Argon2::default().verify_password(form.as_bytes(), &hash).is_ok());
        parsed.is_ok_and(fits) && hash.is_some()
    }
}

impl Passwords {
    /// Starts the tasks of the queues on the runtime of the caller.
    pub(super) fn new() -> Self {
        let known = Arc::new(Known {
            right: Cache::new(REMEMBERED_MAX),
            wrong: Cache::new(REMEMBERED_MAX),
            failures: Cache::new(REMEMBERED_MAX),
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
        });
        let suspicious = Queue::start(known.clone(), None);
        Self { usual: Queue::start(known.clone(), Some(suspicious.clone())), suspicious, known }
    }

    /// Verifies the password of an account whose hash this is; `None` if there is no such account.
    pub(super) async fn verify(&self, address: IpAddr, account: &str, password: &str, hash: Option<String>) -> Verdict {
        let guess = Guess { address, account: account.to_owned(), password: password.to_owned(), hash };
        if let Some(verdict) = self.known.by_address(&guess) {
            return verdict;
        }
        let queue = if self.known.is_suspicious(address) { &self.suspicious } else { &self.usual };
        let (sender, verdict) = oneshot::channel();
        queue.add(guess, sender);
        timeout(WAIT_TIMEOUT, verdict).await.ok().and_then(Result::ok).unwrap_or(Err(LoginError::Busy))
    }

    /// Counts an invalid token that was used as a password. Like a wrong password, it counts once. Returns why the client
    /// cannot log in: `error`, or too many failures before.
    pub(super) fn refuse_token(&self, address: IpAddr, account: &str, token: &str, error: LoginError) -> LoginError {
        // Tokens are the same whatever name the client adds.
        let known = &self.known;
        let fingerprint = known.fingerprint(Some(address), "", "", token);
        if known.was_wrong(&fingerprint) {
            return error;
        }
        if let Err(too_many) = known.check_failures(address, account) {
            return too_many;
        }
        known.wrong.insert(fingerprint, Instant::now());
        known.failed(address, account);
        error
    }
}

impl Known {
    /// The verdict that follows from the earlier logins of the same address, if any.
    fn by_address(&self, guess: &Guess) -> Option<Verdict> {
        let fingerprint = self.fingerprint_of(Some(guess.address), guess);
        if self.was_right(&fingerprint) {
            return Some(Ok(()));
        }
        if self.was_wrong(&fingerprint) {
            return Some(Err(LoginError::WrongPassword));
        }
        self.check_failures(guess.address, &guess.account).err().map(Err)
    }

    /// Decides about the first guess of a queue, and remembers the verdict. Returns how long a wrong password took as well.
    async fn decide(&self, guess: Guess) -> (Verdict, Duration) {
        // The same address may have sent the same password in the meantime, or others that were wrong.
        if let Some(verdict) = self.by_address(&guess) {
            return (verdict, Duration::ZERO);
        }
        let here = self.fingerprint_of(Some(guess.address), &guess);
        let anywhere = self.fingerprint_of(None, &guess);
        if !self.was_right(&anywhere) {
            let began = Instant::now();
            let address = guess.address;
            let account = guess.account.clone();
            if !tokio::task::spawn_blocking(move || guess.is_right()).await.unwrap_or_default() {
                self.wrong.insert(here, Instant::now());
                self.failed(address, &account);
                return (Err(LoginError::WrongPassword), began.elapsed());
            }
            self.right.insert(anywhere, Instant::now());
        }
        self.right.insert(here, Instant::now());
        (Ok(()), Duration::ZERO)
    }

    fn was_right(&self, fingerprint: &[u8; 32]) -> bool {
        self.right.get(fingerprint).is_some_and(|at| at.elapsed() < REMEMBERED)
    }

    fn was_wrong(&self, fingerprint: &[u8; 32]) -> bool {
        self.wrong.get(fingerprint).is_some_and(|at| at.elapsed() < FORGOTTEN)
    }

    fn is_suspicious(&self, address: IpAddr) -> bool {
        let source = LoginSource { address: wide(address), account: String::new() };
        self.failures(&source).is_some_and(|failures| failures.count >= SUSPICIOUS)
    }

    fn fingerprint_of(&self, address: Option<IpAddr>, guess: &Guess) -> [u8; 32] {
        self.fingerprint(address, &guess.account, guess.hash.as_deref().unwrap_or_default(), &guess.password)
    }

    /// The hash belongs to it, so a changed password is verified again. So does the account, or unknown ones would be refused
    /// sooner than known ones. One without an address may only be looked up by a queue, or others could guess without a limit.
    fn fingerprint(&self, address: Option<IpAddr>, account: &str, hash: &str, password: &str) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.key);
        let network = address.map(|address| network(address).to_string()).unwrap_or_default();
        for part in [&*network, account, hash, password] {
            context.update(&part.len().to_le_bytes());
            context.update(part.as_bytes());
        }
        let tag = context.sign();
        std::array::from_fn(|at| tag.as_ref()[at])
    }

    /// Refuses a login if there were too many failures before.
    fn check_failures(&self, address: IpAddr, account: &str) -> Result<(), LoginError> {
        let wait = sources(address, account).into_iter().filter_map(|(source, free)| {
            let failures = self.failures.get(&source)?;
            wait_after(failures.count, free).checked_sub(failures.last.elapsed())
        });
        match wait.max().filter(|wait| !wait.is_zero()) {
            Some(wait) => Err(LoginError::TooManyFailures(wait + Duration::from_secs(1))),
            None => Ok(()),
        }
    }

    /// The recent failures of a source.
    fn failures(&self, source: &LoginSource) -> Option<Failures> {
        self.failures.get(source).filter(|failures| failures.last.elapsed() < FORGOTTEN)
    }

    /// Counts a failed login.
    fn failed(&self, address: IpAddr, account: &str) {
        let wide = LoginSource { address: wide(address), account: String::new() };
        for source in sources(address, account).map(|(source, _)| source).into_iter().chain([wide]) {
            let count = self.failures(&source).map_or(0, |failures| failures.count).saturating_add(1);
            self.failures.insert(source, Failures { count, last: Instant::now() });
        }
    }
}

/// The address, or the network of an IPv6 address: one customer usually has a whole /64.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from(u128::from(address) & !u128::from(u64::MAX))),
        address => address,
    }
}

/// The network around an address that one attacker may control, written as its first address.
fn wide(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from(u128::from(address) & !(u128::MAX >> 48))),
        IpAddr::V4(address) => IpAddr::V4(Ipv4Addr::from(u32::from(address) & !0xff)),
    }
}

/// The sources of a login, with the number of failures that each may have.
fn sources(address: IpAddr, account: &str) -> [(LoginSource, u32); 2] {
    let address = network(address);
    // Names are as long as clients make them.
    let account: String = account.chars().take(64).collect();
    [
        (LoginSource { address, account: String::new() }, ADDRESS_FAILURES),
        (LoginSource { address, account: format!("{account}:") }, ACCOUNT_FAILURES),
    ]
}

fn wait_after(failures: u32, free: u32) -> Duration {
    match failures.checked_sub(free) {
        None => Duration::ZERO,
        Some(more) => Duration::from_secs(1 << more.min(6)).min(WAIT_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const THERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    #[tokio::test]
    async fn guessing_is_slowed_down_and_locks_nobody_out() {
        let passwords = Passwords::new();
        let hash = |password: &str| Some(hashed(password).expect("hashed"));
        let right = hash("right");
        passwords.verify(THERE, "alice", "right", right.clone()).await.expect("right");
        for number in 0..ACCOUNT_FAILURES {
            // Each is only counted once.
            for _ in 0..10 {
                let refused = passwords.verify(THERE, "alice", &format!("wrong{number}"), right.clone()).await;
                assert!(matches!(refused, Err(LoginError::WrongPassword)));
            }
        }
        let refused = passwords.verify(THERE, "alice", "wrong", right.clone()).await;
        assert!(matches!(refused, Err(LoginError::TooManyFailures(_))), "{refused:?}");
        passwords.verify(THERE, "alice", "right", right).await.expect("it was right before");
        passwords.verify(HERE, "alice", "new", hash("new")).await.expect("another address");
    }

    #[tokio::test]
    async fn a_changed_password_and_an_unknown_user_are_refused() {
        let passwords = Passwords::new();
        let hash = |password: &str| Some(hashed(password).expect("hashed"));
        passwords.verify(HERE, "alice", "old", hash("old")).await.expect("right");
        assert!(passwords.verify(HERE, "alice", "old", hash("new")).await.is_err());
        assert!(matches!(passwords.verify(HERE, "bob", "any", None).await, Err(LoginError::WrongPassword)));
    }

    #[tokio::test]
    async fn a_hash_that_would_exhaust_the_memory_is_not_computed() {
        let hash = hashed("right").expect("hashed").replace("m=19456", "m=4294967295");
        let refused = Passwords::new().verify(HERE, "alice", "right", Some(hash)).await;
        assert!(matches!(refused, Err(LoginError::WrongPassword)), "{refused:?}");
    }

    #[tokio::test]
    async fn every_unknown_user_is_counted_and_a_repeated_token_once() {
        let passwords = Passwords::new();
        let count = || {
            let all = LoginSource { address: HERE, account: String::new() };
            passwords.known.failures(&all).map_or(0, |failures| failures.count)
        };
        for name in ["alice", "bob", "carol"] {
            passwords.verify(HERE, name, "same", None).await.expect_err("unknown");
        }
        assert_eq!(count(), 3);
        for name in ["alice", "bob", "bob"] {
            passwords.refuse_token(HERE, name, "token", LoginError::WrongPassword);
        }
        assert_eq!(count(), 4);
    }

    #[tokio::test]
    async fn a_rollout_is_accepted_whole_also_from_a_network_with_failures() {
        for (addresses, failures) in [(1, 0), (1000, 0), (1, SUSPICIOUS)] {
            let passwords = Passwords::new();
            let hash = hashed("right").ok();
            (0..failures).for_each(|_| passwords.known.failed(HERE, "bob"));
            let address = |number: u32| Ipv4Addr::from_bits(Ipv4Addr::new(192, 0, 2, 1).to_bits() + number % addresses);
            let logins =
                (0..1000).map(|number| passwords.verify(address(number).into(), "alice", "right", hash.clone()));
            futures::future::try_join_all(logins).await.expect("all are accepted");
        }
    }

    #[tokio::test]
    async fn a_password_from_another_address_needs_no_hash_but_a_place_in_the_queue() {
        // Nothing matches this hash, so the password can only be accepted from memory.
        let passwords = Passwords::new();
        let hash = Some(NOBODY.to_owned());
        let known = &passwords.known;
        known.right.insert(known.fingerprint(None, "alice", NOBODY, "right"), Instant::now());
        let full = passwords.usual.places.try_acquire_many(WAITING_MAX as u32).expect("it is empty");
        assert!(matches!(passwords.verify(HERE, "alice", "right", hash.clone()).await, Err(LoginError::Busy)));
        drop(full);
        passwords.verify(HERE, "alice", "right", hash.clone()).await.expect("it is known");
        (0..ACCOUNT_FAILURES + 6).for_each(|_| known.failed(THERE, "alice"));
        assert!(matches!(passwords.verify(THERE, "alice", "right", hash).await, Err(LoginError::TooManyFailures(_))));
    }

    #[tokio::test]
    async fn a_wrong_password_of_many_clients_at_once_counts_once() {
        let passwords = Passwords::new();
        let hash = hashed("new").ok();
        let logins = (0..50).map(|_| passwords.verify(HERE, "alice", "old", hash.clone()));
        let verdicts = futures::future::join_all(logins).await;
        assert!(verdicts.iter().all(|verdict| matches!(verdict, Err(LoginError::WrongPassword))));
        passwords.verify(HERE, "alice", "new", hash).await.expect("the address is not locked out");
    }

    #[tokio::test]
    async fn guesses_that_arrive_at_once_have_the_same_limit() {
        let passwords = Passwords::new();
        let hash = hashed("right").ok();
        let guesses: Vec<_> = (0..200).map(|number| format!("wrong{number}")).collect();
        let logins = guesses.iter().map(|guess| passwords.verify(HERE, "alice", guess, hash.clone()));
        let verdicts = futures::future::join_all(logins).await;
        let tried = verdicts.iter().filter(|verdict| matches!(verdict, Err(LoginError::WrongPassword))).count();
        // On a slow machine, the first waits end in the meantime.
        assert!((5..=11).contains(&tried), "{tried}");
    }

    #[test]
    fn the_wait_doubles_up_to_its_limit() {
        let waits = [4, 5, 6, 7, 20].map(|failures| wait_after(failures, 5).as_secs());
        assert_eq!(waits, [0, 1, 2, 4, 60]);
    }
}
