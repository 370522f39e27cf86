//! A pricing rule: ten pieces or more cost a tenth less.

use acme::shop::stock;

wit_bindgen::generate!({ path: "../shop.wit" });

struct Bulk;
export!(Bulk);

impl Guest for Bulk {
    fn quote(sku: String, count: u32) -> Result<Offer, String> {
        let price = stock::list_price(&sku)
            .filter(|_| count <= stock::count(&sku))
            .ok_or("not in stock")?;
        let (percent, reason) = if count >= 10 {
            (90, "bulk discount")
        } else {
            (100, "list price")
        };
        Ok(Offer {
            cents: u64::from(price) * u64::from(count) * percent / 100,
            reason: reason.into(),
        })
    }
}
