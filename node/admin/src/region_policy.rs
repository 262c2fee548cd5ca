//! A version's regions by name, as requests, replies and exports have them.

use pontoon_proto::id::RegionId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{RegionPolicy, Version};
use serde::{Deserialize, Serialize};

/// [`RegionPolicy`] with the names of regions, whose numbers differ between clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Regions {
    #[default]
    Any,
    Home,
    Only(Vec<String>),
}

impl Regions {
    pub(super) fn of(catalog: &Catalog, version: &Version) -> Self {
        let name = |number: &RegionId| {
            catalog
                .region(*number)
                .map_or_else(|| number.to_string(), |region| region.name.clone())
        };
        match &version.regions {
            RegionPolicy::Any => Self::Any,
            RegionPolicy::Home => Self::Home,
            RegionPolicy::Only(numbers) => Self::Only(numbers.iter().map(name).collect()),
        }
    }

    /// The error has the names that the cluster lacks.
    pub(super) fn resolve(&self, catalog: &Catalog) -> Result<RegionPolicy, Vec<&String>> {
        let number = |name: &String| Some(catalog.region_by_name(name)?.number);
        match self {
            Self::Any => Ok(RegionPolicy::Any),
            Self::Home => Ok(RegionPolicy::Home),
            Self::Only(names) => {
                let numbers: Option<_> = names.iter().map(number).collect();
                numbers
                    .map(RegionPolicy::Only)
                    .ok_or_else(|| names.iter().filter(|name| number(name).is_none()).collect())
            }
        }
    }
}
