//! One reading of all GPUs without a worker, for `drigs doctor` and `drigs status`.

pub use super::reader::{Card, Part, Unavailable};
use super::{
    SILENT,
    helper::{Driver, Request, Trouble},
};

/// Returns each card, or why that card cannot be read, in NVML's order. Every call to the driver has a timeout.
pub async fn read_cards() -> Result<Vec<Result<Card, String>>, Unavailable> {
    let mut driver = Driver::new(None);
    let count: u32 = match driver.ask(Request::Count).await {
        Ok(count) => count,
        Err(Trouble::Unavailable(unavailable)) => return Err(unavailable),
        Err(trouble) => return Err(Unavailable::Broken(describe(trouble))),
    };
    let mut cards = Vec::new();
    for index in 0..count {
        cards.push(driver.ask(Request::Card(index)).await.map_err(describe));
    }
    Ok(cards)
}

fn describe(trouble: Trouble) -> String {
    match trouble {
        Trouble::Unavailable(Unavailable::Absent(message) | Unavailable::Broken(message))
        | Trouble::Refused(message) => message,
        Trouble::Silent => SILENT.to_owned(),
    }
}
