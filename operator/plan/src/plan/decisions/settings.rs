//! Reconciles the ring's settings with the spec. The ring's `copies` is raised only once every shard has the new
//! copies, and lowered before any is removed, so that no plan counts on copies that do not exist.

use ringmaster_ring::{
    Author, Command, ConfigChange, DENIED_COMMANDS, Feature, Member, MemberId, Ring, Settings, TlsUse,
};

use super::draft::Draft;
use super::step::Step;
use super::{following, memory, users};
use crate::plan::facts::tls::some_require_certificates;
use crate::plan::facts::view::View;

pub(crate) fn reconcile(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    // Members drop settings above their feature level, so proposing one would update the ring in an endless loop.
    let wanted = desired_settings(view, ring).at_level(ring.feature_level);
    if wanted != ring.settings {
        let why = format!("Applying the settings in the spec of {}.", view.spec.name);
        draft.step(Step::Propose(Command::Configure { if_version: ring.settings_version, settings: wanted }), why);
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
        let if_version = ring.config.version;
        let author = Author::Resource;
        let change = ConfigChange { if_version, author, settings: settings.clone() };
        let why = format!("Applying spec.config of {}.", view.spec.name);
        draft.step(Step::Propose(Command::Config(change)), why);
    }
}

fn desired_settings(view: &View<'_>, ring: &Ring) -> Settings {
    let spec = view.spec;
    let has_them = ring.fewest_copies() >= usize::from(spec.copies);
    let copies = if spec.copies <= ring.settings.copies || has_them { spec.copies } else { ring.settings.copies };
    let settings = spec.settings(&Settings { copies, ..ring.settings.clone() });
    Settings {
        tls: allowed_tls_mode(view, ring, settings.tls),
        memory_bytes_max: Some(memory::allowed_memory(view, ring)),
        following: following::desired(view, ring),
        ..settings
    }
}

/// The TLS mode that the ring may have now. It stays off until every member has a certificate, because all members are
/// advertised to clients.
fn allowed_tls_mode(view: &View<'_>, ring: &Ring, wanted: TlsUse) -> TlsUse {
    let offers = |id: &MemberId, member: &Member| match view.is_outdated(member) {
        false => true,
        true => view.member_spec(*id, &member.template).is_some_and(|spec| spec.tls.is_some()),
    };
    let mut active = ring.members.iter().filter(|(_, member)| member.is_active());
    // A retired member without a certificate still forwards the requests of its clients, and does so without TLS.
    let mut running = ring.members.iter().filter(|(id, _)| view.observed.statuses.contains_key(id));
    let is_early = wanted == TlsUse::Required && running.any(|(id, member)| !member.is_active() && !offers(id, member));
    match ring.settings.tls {
        TlsUse::Off if !active.all(|(id, member)| offers(id, member)) => TlsUse::Off,
        TlsUse::Off | TlsUse::Optional if is_early => TlsUse::Optional,
        // A member that requires client certificates would reject requests that are forwarded in plaintext.
        TlsUse::Required if wanted != TlsUse::Required && some_require_certificates(view.observed) => TlsUse::Required,
        _ => wanted,
    }
}
