//! Rate limiting per caller. An address that sends too many invalid tokens is rejected even with a valid token; otherwise the
//! limit would not slow down guessing.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// Per-caller rate limiter (GCRA). Allows a burst of ten seconds' quota.
#[derive(Clone, Debug)]
pub struct Toll<K> {
    each: Duration,
    until: Arc<Mutex<BTreeMap<K, Instant>>>,
}

/// A caller's IPv4 address or IPv6 /64 prefix; `None` on a simulated network.
pub type Network = Option<IpAddr>;

/// A caller may use the quota of this period in one burst.
const MOST: Duration = Duration::from_secs(10);
const MOST_CALLERS: usize = 4096;

impl<K: Ord + Clone> Toll<K> {
    /// Allows each caller `rate` requests per second; 0 disables the limit.
    pub fn per_second(number: u32) -> Toll<K> {
        let each = Duration::from_secs(1).checked_div(number).unwrap_or_default();
        Toll { each, until: Arc::default() }
    }

    /// Whether `caller` has exceeded the limit.
    pub fn is_too_much(&self, caller: &K, now: Instant) -> bool {
        self.lock().get(caller).is_some_and(|until| *until > now + MOST)
    }

    pub fn charge(&self, caller: K, now: Instant) {
        let mut all = self.lock();
        if all.len() >= MOST_CALLERS && !all.contains_key(&caller) {
            all.retain(|_, until| *until > now);
            // If the table is still full, evict the caller that has used the least quota.
            let mildest = all.iter().min_by_key(|(_, until)| **until).map(|(it, _)| it.clone());
            if let Some(mildest) = mildest.filter(|_| all.len() >= MOST_CALLERS) {
                all.remove(&mildest);
            }
        }
        let until = all.entry(caller).or_insert(now);
        *until = (*until).max(now) + self.each;
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<K, Instant>> {
        self.until.lock().unwrap_or_else(PoisonError::into_inner)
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
    fn whoever_asks_too_much_is_not_listened_to_for_a_while() {
        let toll = Toll::per_second(4);
        let (guesser, other) = (address("10.0.0.1"), address("10.0.0.2"));
        let now = Instant::now();
        let tries = (0..100).take_while(|_| {
            toll.charge(guesser, now);
            !toll.is_too_much(&guesser, now)
        });
        assert_eq!(tries.count(), 40);
        assert!(!toll.is_too_much(&other, now));
        let later = now + Duration::from_millis(250);
        assert!(!toll.is_too_much(&guesser, later));
        toll.charge(guesser, later);
        assert!(toll.is_too_much(&guesser, later));
    }

    #[test]
    fn nothing_is_too_much_where_there_is_no_limit() {
        let (toll, now) = (Toll::per_second(0), Instant::now());
        (0..100_000).for_each(|_| toll.charge("ann", now));
        assert!(!toll.is_too_much(&"ann", now));
    }

    #[test]
    fn the_table_is_bounded_and_one_network_of_ipv6_is_one_caller() {
        let toll = Toll::per_second(4);
        let (guesser, now) = (address("2001:db8::1"), Instant::now());
        (0..50).for_each(|_| toll.charge(guesser, now));
        assert!(toll.is_too_much(&address("2001:db8::ffff:1"), now));
        for number in 0..10_000_u32 {
            toll.charge(network(Some(IpAddr::from(number.to_be_bytes()))), now);
        }
        assert_eq!(toll.lock().len(), MOST_CALLERS);
        assert!(toll.is_too_much(&guesser, now), "the heaviest caller must not be evicted");
    }
}
