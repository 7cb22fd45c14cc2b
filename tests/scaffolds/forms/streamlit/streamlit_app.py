import streamlit as st

with st.form("note"):
    text = st.text_input("Text")
    if st.form_submit_button("Save"):
        st.write(f"Saved {text}")
