#!/usr/bin/python3
"""A WebKitGTK window for WebKitWebDriver, whose storage is in the directory of the first argument.

WebKit's own MiniBrowser uses private browsing whenever it is automated.
"""

import sys

import gi

gi.require_version("Gtk", "3.0")
gi.require_version("WebKit2", "4.1")
from gi.repository import Gtk, WebKit2  # noqa: E402

profile = sys.argv[1]
storage = WebKit2.WebsiteDataManager(base_data_directory=profile, base_cache_directory=profile)
context = WebKit2.WebContext(website_data_manager=storage)
view = WebKit2.WebView(web_context=context, is_controlled_by_automation=True)
window = Gtk.Window(child=view)


def start_session(_context, session):
    info = WebKit2.ApplicationInfo()
    info.set_name("webkit_window")
    session.set_application_info(info)
    session.connect("create-web-view", lambda _session: view)


context.connect("automation-started", start_session)
context.set_automation_allowed(True)
view.load_uri("about:blank")
window.show_all()
Gtk.main()
