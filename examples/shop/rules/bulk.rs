//! A pricing rule: ten pieces or more cost a tenth less.

use acme::shop::stock;

wit_bindgen::generate!({ path: "../shop.wit" });

struct Bulk;
export!(Bulk);

impl Guest for Bulk {
    fn quote(sku: String, count: u32) -> Result<Offer, String> {
        let price = stock::list_price(&sku).ok_or("not in stock")?;
        if count > stock::count(&sku) {
            return Err("not in stock".into());
        }

        let total = u64::from(price) * u64::from(count);
        if count >= 10 {
            return Ok(Offer {
                cents: total * 90 / 100,
                reason: "bulk discount".into(),
            });
        }
        Ok(Offer {
            cents: total,
            reason: "list price".into(),
        })
    }
}
