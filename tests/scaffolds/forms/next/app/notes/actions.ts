"use server";

export async function save(_previous: string, form: FormData) {
  return `Saved ${form.get("text")}`;
}
