"""Django's cache and sessions, with its own Redis backend."""

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache
from rounds import TENANT, URI, expect, repeat

settings.configure(
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URI}},
    SECRET_KEY="of a test",
)
login = SessionStore()
login.update({"user": TENANT, "visit": 0})
login.create()
saved_visit = 0


def one_round(number: int) -> None:
    global saved_visit
    pages = {f"page:{page}": f"{TENANT} {number}" for page in range(5)}
    cache.set_many(pages)
    expect(cache.get_many(pages), pages)
    cache.delete_many(pages)
    expect(cache.get_many(pages), {})

    session = SessionStore(login.session_key)
    expect((session.get("user"), session.get("visit")), (TENANT, saved_visit))
    session["visit"] = number
    session.save()
    saved_visit = number


repeat(one_round)
