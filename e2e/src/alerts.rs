//! Shortens the chart's alerts, so that they fire within a test.

use serde_json::{Value, json};

/// Returns the chart's alerting rules with their `for` durations and range selectors divided.
pub fn scaled_rules(for_divisor: u32, range_divisor: u32) -> Value {
    let text = include_str!("../../charts/getvpn/monitoring/alerts.yaml");
    let mut rules: Value = serde_saphyr::from_str(text).expect("YAML");
    let groups = rules["groups"].as_array_mut().expect("groups");
    for rule in groups.iter_mut().flat_map(|group| group["rules"].as_array_mut().expect("rules")) {
        if let Some(duration) = rule["for"].as_str() {
            rule["for"] = json!(scale_duration(duration, for_divisor));
        }
        let expression = rule["expr"].as_str().expect("an expression");
        let mut parts = expression.split('[');
        let mut scaled = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (range, rest) = part.split_once(']').expect("a closing bracket");
            scaled.push_str(&format!("[{}]{rest}", scale_duration(range, range_divisor)));
        }
        rule["expr"] = json!(scaled);
    }
    rules
}

fn scale_duration(duration: &str, divisor: u32) -> String {
    let (count, unit) = duration.split_at(duration.len() - 1);
    let seconds = match unit {
        "m" => 60,
        "h" => 3_600,
        "d" => 86_400,
        _ => panic!("{duration}: unsupported duration unit"),
    };
    format!("{}s", count.parse::<u32>().expect("a number") * seconds / divisor)
}
