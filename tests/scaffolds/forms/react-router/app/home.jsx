import { Form } from "react-router";

export async function action({ request }) {
  return `Saved ${(await request.formData()).get("text")}`;
}

export default function Home({ actionData }) {
  return (
    <Form method="post">
      <input name="text" /> <button>Save</button> <p>{actionData}</p>
    </Form>
  );
}
