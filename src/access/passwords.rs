//! Verifies passwords, and slows down clients that guess.
//!
//! Only failures count: for each address, and for each account at that address. A password that was right at the same
//! address within the last hour is neither delayed nor hashed again, so an attack does not lock out active users. A wrong
//! password that is repeated counts once, or a forgotten client could lock out its owner. Networks with several failures
//! share a queue of their own, which uses little processor time. So an attack from a few networks delays nobody else.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use argon2::password_hash::SaltString;
use argon2::{Argon2, PasswordHash, PasswordHasher as _, PasswordVerifier as _};
use quick_cache::sync::Cache;
use ring::hmac;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::LoginError;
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

/// The most logins that may wait for their password to be verified. Each takes about 30 ms of processor time.
const WAITING_MAX: usize = 100;

/// After this many failures, a network is in the other queue, in which fewer may wait.
const SUSPICIOUS: u32 = 5;
const SUSPICIOUS_WAITING_MAX: usize = 20;

/// How long the other queue rests after each password, as a multiple of the time that it took.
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
pub(super) struct Passwords(Arc<Known>);

struct Known {
    /// Passwords that were right, as HMACs, with the time of their verification.
    right: Cache<[u8; 32], Instant>,
    /// The same for wrong ones. Others cannot push out those that were right.
    wrong: Cache<[u8; 32], Instant>,
    failures: Cache<LoginSource, Failures>,
    /// A random key, so that the memory of this process contains no hash that could be attacked offline.
    key: hmac::Key,
    /// For all other networks.
    usual: Queue,
    /// For networks with several failures.
    suspicious: Queue,
}

/// Verifying takes a lot of memory and time, so each queue does it one at a time.
struct Queue {
    turn: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
}

impl Queue {
    fn new(waiting_max: usize) -> Self {
        Self { turn: Arc::new(Semaphore::new(1)), waiting: Arc::new(Semaphore::new(waiting_max)) }
    }

    /// Waits for a turn, which ends when the permits are dropped.
    async fn turn(&self) -> Result<[OwnedSemaphorePermit; 2], LoginError> {
        let waiting = self.waiting.clone().try_acquire_owned().map_err(|_| LoginError::Busy)?;
        let turn = self.turn.clone().acquire_owned().await.map_err(|_| LoginError::Busy)?;
        Ok([turn, waiting])
    }
}

impl Passwords {
    pub(super) fn new() -> Self {
        Self(Arc::new(Known {
            right: Cache::new(REMEMBERED_MAX),
            wrong: Cache::new(REMEMBERED_MAX),
            failures: Cache::new(REMEMBERED_MAX),
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            usual: Queue::new(WAITING_MAX),
            suspicious: Queue::new(SUSPICIOUS_WAITING_MAX),
        }))
    }

    /// Verifies the password of an account whose hash this is; `None` if there is no such account.
    pub(super) async fn verify(
        &self,
        address: IpAddr,
        account: &str,
        password: &str,
        hash: Option<String>,
    ) -> Result<(), LoginError> {
        let fingerprint = self.fingerprint(address, account, hash.as_deref().unwrap_or_default(), password);
        let was_right = || self.0.right.get(&fingerprint).is_some_and(|at| at.elapsed() < REMEMBERED);
        if was_right() {
            return Ok(());
        }
        if self.0.wrong.get(&fingerprint).is_some_and(|at| at.elapsed() < FORGOTTEN) {
            return Err(LoginError::WrongPassword);
        }
        self.check_failures(address, account)?;
        let source = LoginSource { address: wide(address), account: String::new() };
        let (turn, is_suspicious) = loop {
            let is_suspicious = || self.failures(&source).is_some_and(|failures| failures.count >= SUSPICIOUS);
            let before = is_suspicious();
            let turn = if before { &self.0.suspicious } else { &self.0.usual }.turn().await?;
            if is_suspicious() == before {
                break (turn, before);
            }
        };
        // Clients often send several requests at once, and the first one has just verified their password.
        if was_right() {
            return Ok(());
        }
        // Others may have failed in the meantime.
        self.check_failures(address, account)?;
        let (this, account, password) = (self.clone(), account.to_owned(), password.to_owned());
        // The work continues if the client disconnects, so its result is stored and its turn ends there.
        let is_right = tokio::task::spawn_blocking(move || {
            let began = Instant::now();
            let parsed = PasswordHash::new(hash.as_deref().unwrap_or(NOBODY));
            // As it was sent first: releases up to 0.12 hashed it that way.
            let forms = [Some(password.clone()), Some(normalized(&password)).filter(|other| *other != password)];
            let fits = |hash| {
                forms.iter().flatten().any(|form| Argon2::default().verify_password(form.as_bytes(), &hash).is_ok())
            };
            let is_right = parsed.is_ok_and(fits) && hash.is_some();
            match is_right {
                true => this.0.right.insert(fingerprint, Instant::now()),
                false => {
                    this.0.wrong.insert(fingerprint, Instant::now());
                    this.failed(address, &account);
                }
            }
            let rest = began.elapsed() * if is_suspicious { REST } else { 0 };
            tokio::spawn(async move {
                tokio::time::sleep(rest).await;
                drop(turn);
            });
            is_right
        });
        if is_right.await.unwrap_or_default() { Ok(()) } else { Err(LoginError::WrongPassword) }
    }

    /// Counts an invalid token that was used as a password. Like a wrong password, it counts once. Returns why the client
    /// cannot log in: `error`, or too many failures before.
    pub(super) fn refuse_token(&self, address: IpAddr, account: &str, token: &str, error: LoginError) -> LoginError {
        // Tokens are the same whatever name the client adds.
        let fingerprint = self.fingerprint(address, "", "", token);
        if self.0.wrong.get(&fingerprint).is_some_and(|at| at.elapsed() < FORGOTTEN) {
            return error;
        }
        if let Err(too_many) = self.check_failures(address, account) {
            return too_many;
        }
        self.0.wrong.insert(fingerprint, Instant::now());
        self.failed(address, account);
        error
    }

    /// The hash belongs to it, so a changed password is verified again. So does the address, or others could guess
    /// without a limit, and the account, or unknown ones would be refused sooner than known ones.
    fn fingerprint(&self, address: IpAddr, account: &str, hash: &str, password: &str) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.0.key);
        for part in [&*network(address).to_string(), account, hash, password] {
            context.update(&part.len().to_le_bytes());
            context.update(part.as_bytes());
        }
        let tag = context.sign();
        std::array::from_fn(|at| tag.as_ref()[at])
    }

    /// Refuses a login if there were too many failures before.
    fn check_failures(&self, address: IpAddr, account: &str) -> Result<(), LoginError> {
        let wait = sources(address, account).into_iter().filter_map(|(source, free)| {
            let failures = self.0.failures.get(&source)?;
            wait_after(failures.count, free).checked_sub(failures.last.elapsed())
        });
        match wait.max().filter(|wait| !wait.is_zero()) {
            Some(wait) => Err(LoginError::TooManyFailures(wait + Duration::from_secs(1))),
            None => Ok(()),
        }
    }

    /// The recent failures of a source.
    fn failures(&self, source: &LoginSource) -> Option<Failures> {
        self.0.failures.get(source).filter(|failures| failures.last.elapsed() < FORGOTTEN)
    }

    /// Counts a failed login.
    fn failed(&self, address: IpAddr, account: &str) {
        let wide = LoginSource { address: wide(address), account: String::new() };
        for source in sources(address, account).map(|(source, _)| source).into_iter().chain([wide]) {
            let count = self.failures(&source).map_or(0, |failures| failures.count).saturating_add(1);
            self.0.failures.insert(source, Failures { count, last: Instant::now() });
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
    async fn every_unknown_user_is_counted_and_a_repeated_token_once() {
        let passwords = Passwords::new();
        let count = || {
            let all = LoginSource { address: HERE, account: String::new() };
            passwords.failures(&all).map_or(0, |failures| failures.count)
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

    #[test]
    fn the_wait_doubles_up_to_its_limit() {
        let waits = [4, 5, 6, 7, 20].map(|failures| wait_after(failures, 5).as_secs());
        assert_eq!(waits, [0, 1, 2, 4, 60]);
    }
}
