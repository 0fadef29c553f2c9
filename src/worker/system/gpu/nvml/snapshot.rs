//! Reads the status of all GPUs once, without needing a running worker. Used by `drigs doctor` and `drigs status`.

use super::helper::{Driver, DriverError, Request};
pub use super::reader::{Card, Part, Unavailable};

/// Returns the status of each physical GPU, or why it cannot be read, in NVML's order. Every call to the driver has a timeout.
pub async fn read_cards() -> Result<Vec<Result<Card, String>>, Unavailable> {
    let mut driver = Driver::new(None);
    let describe = |error: DriverError| error.message().to_owned();
    let count: u32 = match driver.call(Request::Count).await {
        Ok(count) => count,
        Err(DriverError::Unavailable(unavailable)) => return Err(unavailable),
        Err(error) => return Err(Unavailable::Broken(describe(error))),
    };
    let mut cards = Vec::new();
    for index in 0..count {
        cards.push(driver.call(Request::Card(index)).await.map_err(describe));
    }
    Ok(cards)
}
