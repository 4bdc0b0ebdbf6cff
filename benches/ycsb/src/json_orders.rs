//! Generates the text behind `valueformat=json`: a web shop's orders, one JSON document per line.
//!
//! Like real documents, they mix field names and a small vocabulary, which compress well, with identifiers
//! and timestamps, which do not. LZ4 shrinks 16 KiB of them about 3.7 times.

use rand::{RngExt, rngs::Xoshiro256PlusPlus};

const STATUSES: [&str; 4] = ["pending", "paid", "shipped", "delivered"];

/// City and country.
const CITIES: [(&str, &str); 8] = [
    ("Berlin", "DE"),
    ("Chicago", "US"),
    ("London", "GB"),
    ("Madrid", "ES"),
    ("Osaka", "JP"),
    ("Paris", "FR"),
    ("Sydney", "AU"),
    ("Toronto", "CA"),
];

/// Name, category, and price in cents.
const PRODUCTS: [(&str, &str, u32); 8] = [
    ("Wireless keyboard", "electronics", 4_900),
    ("Noise-cancelling headphones", "electronics", 19_900),
    ("Espresso machine", "kitchen", 34_900),
    ("Cast iron pan", "kitchen", 3_900),
    ("Running shoes", "sports", 8_900),
    ("Yoga mat", "sports", 2_500),
    ("Desk lamp", "furniture", 4_500),
    ("Office chair", "furniture", 22_900),
];

/// Returns exactly `length` bytes of orders, so the last one is usually cut off.
pub(crate) fn generate(random: &mut Xoshiro256PlusPlus, length: usize) -> Vec<u8> {
    let mut text = Vec::with_capacity(length);
    while text.len() < length {
        let order = order(random);
        let taken = order.len().min(length - text.len());
        text.extend_from_slice(&order.as_bytes()[..taken]);
    }
    text
}

fn order(random: &mut Xoshiro256PlusPlus) -> String {
    let id: u128 = random.random();
    let created_at: u32 = random.random_range(1_700_000_000..1_800_000_000);
    let customer: u32 = random.random();
    let status = choose(random, &STATUSES);
    let (city, country) = choose(random, &CITIES);
    let postal_code: u32 = random.random_range(0..100_000);
    let item_count: u32 = random.random_range(1..=4);
    let items = Vec::from_iter((0..item_count).map(|_| item(random))).join(",");
    let address = format!(r#"{{"city":"{city}","country":"{country}","postal_code":"{postal_code:05}"}}"#);
    format!(
        "{{\"order_id\":\"{id:032x}\",\"created_at\":{created_at},\"customer_id\":\"{customer:08x}\",\
         \"status\":\"{status}\",\"shipping_address\":{address},\"items\":[{items}]}}\n"
    )
}

fn item(random: &mut Xoshiro256PlusPlus) -> String {
    let sku: u32 = random.random_range(0..1_000_000);
    let (product, category, price) = choose(random, &PRODUCTS);
    let quantity: u32 = random.random_range(1..=4);
    format!(
        "{{\"sku\":\"{sku:06}\",\"product\":\"{product}\",\"category\":\"{category}\",\
         \"price_cents\":{price},\"quantity\":{quantity}}}"
    )
}

fn choose<T: Copy>(random: &mut Xoshiro256PlusPlus, choices: &[T]) -> T {
    let index: usize = random.random_range(0..choices.len());
    choices[index]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;

    use super::*;

    fn orders(length: usize) -> String {
        String::from_utf8(generate(&mut Xoshiro256PlusPlus::seed_from_u64(1), length)).unwrap()
    }

    #[test]
    fn every_complete_line_is_another_json_document() {
        let text = orders(16 << 10);
        let (complete, _) = text.rsplit_once('\n').unwrap();
        let mut ids = BTreeSet::new();
        for line in complete.lines() {
            let order: serde_json::Value = serde_json::from_str(line).unwrap();
            assert!(order["items"][0]["price_cents"].is_u64(), "{line}");
            assert!(ids.insert(order["order_id"].to_string()), "{line}");
        }
        assert!(ids.len() > 20, "{text}");
    }

    #[test]
    fn the_length_only_decides_where_the_text_ends() {
        let long = orders(5_000);
        for length in [0, 1, 1_000, 5_000] {
            assert_eq!(orders(length), long[..length]);
        }
    }
}
