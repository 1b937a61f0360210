//! Reads the sizes of keys and folders.

use api::cairnpb::{Usage, UsageResponse};
use bytes::Bytes;

use crate::base::client::Error;
use crate::base::failure::Failure;
use crate::connection::link::failure;

/// Requests all pages of a usage listing, and joins them. `is_enough` is called after each page with all
/// entries (keys and folders) so far. It may drop some of them, and stops the listing by returning true.
pub(crate) async fn pages(
    fetch_page: impl AsyncFn(Bytes) -> Result<UsageResponse, Error>,
    is_enough: impl Fn(&mut Vec<Usage>) -> bool,
) -> Result<UsageResponse, Failure> {
    let mut all = UsageResponse::default();
    let mut from = Bytes::new();
    loop {
        let page = fetch_page(from).await.map_err(failure)?;
        all.header = all.header.or(page.header);
        all.total = all.total.or(page.total);
        all.parts.extend(page.parts);
        if is_enough(&mut all.parts) || page.next.is_empty() {
            return Ok(all);
        }
        from = page.next;
    }
}
