//! Suggests models for a name that the price table does not list.

use std::collections::BTreeSet;

use super::PriceTable;

/// The number of suggestions that fit on one line.
const SUGGESTIONS_MAX: usize = 3;
/// The number of edits above which a name is unlikely to be a misspelling.
const DISTANCE_MAX: usize = 2;

impl PriceTable {
    /// Returns the listed models whose names differ from `model` by a few characters or contain it.
    /// The most similar name comes first.
    pub fn similar_models(&self, model: &str) -> Vec<&str> {
        let model = model.to_lowercase();
        let providers = self
            .calculator()
            .into_iter()
            .flat_map(genai_prices::Calculator::providers);
        let ids = providers
            .flat_map(genai_prices::ProviderInfo::models)
            .map(genai_prices::ModelInfo::id);
        let ranked = BTreeSet::from_iter(ids.map(|id| (edit_distance(&model, id), id)));
        ranked
            .into_iter()
            .filter(|(distance, id)| *distance <= DISTANCE_MAX || id.contains(&model))
            .map(|(_, id)| id)
            // Some models are found only if the request also names their provider.
            .filter(|id| *id != model && self.find(id, "").is_some())
            .take(SUGGESTIONS_MAX)
            .collect()
    }
}

/// Returns the Levenshtein distance between two names.
fn edit_distance(left: &str, right: &str) -> usize {
    let mut row = Vec::from_iter(1..=right.len());
    let mut distance = right.len();
    for (index, left_byte) in left.bytes().enumerate() {
        let mut diagonal = index;
        distance = index + 1;
        for (above, right_byte) in row.iter_mut().zip(right.bytes()) {
            distance = (diagonal + usize::from(left_byte != right_byte)).min(distance.min(*above) + 1);
            diagonal = std::mem::replace(above, distance);
        }
    }
    distance
}
