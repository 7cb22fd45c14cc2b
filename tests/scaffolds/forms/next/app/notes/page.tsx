"use client";

import { useActionState } from "react";
import { save } from "./actions";

export default function Notes() {
  const [message, action] = useActionState(save, "");
  return (
    <form action={action}>
      <input name="text" /> <button>Save</button> <p>{message}</p>
    </form>
  );
}
