//! Reconciles the ring's settings with the spec. The ring's `copies` is raised only once every shard has the new
//! copies, and lowered before any is removed, so that no plan counts on copies that do not exist.

use ringmaster_ring::{Author, Command, ConfigChange, DENIED_COMMANDS, Feature, Ring, Settings};

use super::draft::Draft;
use super::view::View;
use super::{following, resize, tls, users};

pub(super) fn reconcile(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    // Members drop settings above their feature level, so proposing one would update the ring in an endless loop.
    let wanted = desired_settings(view, ring).at_level(ring.feature_level);
    if wanted != ring.settings {
        let why = format!("Applying the settings in the spec of {}.", view.spec.name);
        draft.step(
            super::Step::Propose(Command::Configure { if_version: ring.settings_version, settings: wanted }),
            why,
        );
    }
    reconcile_config(view, ring, draft);
}

/// Applies `spec.config`. Other settings that clients have changed with `CONFIG SET` are kept.
fn reconcile_config(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    let settings = &view.spec.config;
    // The setting is proposed all the same, so that the members that know it enforce it.
    if settings.contains_key(DENIED_COMMANDS) && !ring.has(Feature::DeniedCommands) {
        users::report_missing_feature(ring, Feature::DeniedCommands, "config.denied-commands", draft);
    }
    if view.observed.environment.is_valid("spec.config") && !ring.config.is_unchanged_by(Author::Resource, settings) {
        let (if_version, author) = (ring.config.version, Author::Resource);
        let change = ConfigChange { if_version, author, settings: settings.clone() };
        let why = format!("Applying spec.config of {}.", view.spec.name);
        draft.step(super::Step::Propose(Command::Config(change)), why);
    }
}

fn desired_settings(view: &View<'_>, ring: &Ring) -> Settings {
    let spec = view.spec;
    let has_them = ring.fewest_copies() >= usize::from(spec.copies);
    let copies = if spec.copies <= ring.settings.copies || has_them { spec.copies } else { ring.settings.copies };
    let settings = spec.settings(&Settings { copies, ..ring.settings.clone() });
    Settings {
        tls: tls::allowed_mode(view, ring, settings.tls),
        memory_bytes_max: Some(resize::allowed_memory(view, ring)),
        following: following::desired(view, ring),
        ..settings
    }
}
