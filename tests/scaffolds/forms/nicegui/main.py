from nicegui import ui


@ui.page("/")
def index():
    text = ui.input("Text")
    ui.button("Save", on_click=lambda: ui.label(f"Saved {text.value}"))


ui.run()
