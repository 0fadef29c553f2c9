//! Rate limiting per caller. An address that sends too many invalid tokens is rejected even with a valid token; otherwise the
//! limit would not slow down guessing.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Limits each caller's request rate with GCRA, a form of token bucket. A caller may send ten seconds' worth of requests at once.
#[derive(Clone, Debug)]
pub struct RateLimiter<K> {
    interval: Duration,
    refilled_at: Arc<Mutex<BTreeMap<K, Instant>>>,
}

/// A caller's IPv4 address or IPv6 /64 prefix; `None` on a simulated network.
pub type Network = Option<IpAddr>;

/// Burst size of the rate limiter, as a duration: a caller may send this period's worth of requests at once.
const BURST_WINDOW: Duration = Duration::from_secs(10);
const MAX_CALLERS: usize = 4096;

impl<K: Ord + Clone> RateLimiter<K> {
    /// Allows each caller `rate` requests per second; 0 disables the limit.
    pub fn per_second(rate: u32) -> RateLimiter<K> {
        let interval = Duration::from_secs(1).checked_div(rate).unwrap_or_default();
        RateLimiter { interval, refilled_at: Arc::default() }
    }

    /// Whether `caller` has exceeded the limit.
    pub fn is_limited(&self, caller: &K, now: Instant) -> bool {
        self.refilled_at.lock().get(caller).is_some_and(|until| *until > now + BURST_WINDOW)
    }

    pub fn charge(&self, caller: K, now: Instant) {
        let mut callers = self.refilled_at.lock();
        if callers.len() >= MAX_CALLERS && !callers.contains_key(&caller) {
            callers.retain(|_, until| *until > now);
            // If the table is still full, evict the caller that has used the least quota.
            let lightest =
                callers.iter().min_by_key(|(_, until)| **until).map(|(it, _)| it.clone());
            if let Some(lightest) = lightest.filter(|_| callers.len() >= MAX_CALLERS) {
                callers.remove(&lightest);
            }
        }
        let until = callers.entry(caller).or_insert(now);
        *until = (*until).max(now) + self.interval;
    }
}

/// Returns the rate limit key of an address. IPv6 addresses are grouped by /64, because one host can use a whole prefix.
pub fn network(from: Option<IpAddr>) -> Network {
    match from?.to_canonical() {
        IpAddr::V4(address) => Some(address.into()),
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Some(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> Network {
        network(Some(text.parse().unwrap()))
    }

    #[test]
    fn a_caller_is_limited_after_its_burst() {
        let limiter = RateLimiter::per_second(4);
        let (guesser, other) = (address("10.0.0.1"), address("10.0.0.2"));
        let now = Instant::now();
        let tries = (0..100).take_while(|_| {
            limiter.charge(guesser, now);
            !limiter.is_limited(&guesser, now)
        });
        assert_eq!(tries.count(), 40);
        assert!(!limiter.is_limited(&other, now));
        let later = now + Duration::from_millis(250);
        assert!(!limiter.is_limited(&guesser, later));
        limiter.charge(guesser, later);
        assert!(limiter.is_limited(&guesser, later));
    }

    #[test]
    fn a_zero_rate_disables_the_limit() {
        let (limiter, now) = (RateLimiter::per_second(0), Instant::now());
        (0..100_000).for_each(|_| limiter.charge("ann", now));
        assert!(!limiter.is_limited(&"ann", now));
    }

    #[test]
    fn the_table_is_bounded_and_one_network_of_ipv6_is_one_caller() {
        let limiter = RateLimiter::per_second(4);
        let (guesser, now) = (address("2001:db8::1"), Instant::now());
        (0..50).for_each(|_| limiter.charge(guesser, now));
        assert!(limiter.is_limited(&address("2001:db8::ffff:1"), now));
        for number in 0..10_000_u32 {
            limiter.charge(network(Some(IpAddr::from(number.to_be_bytes()))), now);
        }
        assert_eq!(limiter.refilled_at.lock().len(), MAX_CALLERS);
        assert!(limiter.is_limited(&guesser, now), "the heaviest caller must not be evicted");
    }
}
